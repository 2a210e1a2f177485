#!/usr/bin/env bash
# Software: amqtt 0.12.1 (broker, with allow_anonymous false), paho-mqtt 2.2.0 (clients)
# Expected: When a client with a persistent session reconnects, the broker sends its unacknowledged QoS 1 messages again
#   (MQTT 3.1.1, MQTT-4.4.0-1). If the old connection is still open, the new one takes over the session (MQTT-3.1.4-2).
# Observed: An unacknowledged message is not sent again. After a takeover, the new connection is accepted and stays open,
#   but receives no messages.
# Impact: QoS 1 is not at least once. After a network outage, the broker usually still has the old connection.
# Workaround: None in the configuration.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check amqtt==0.12.1 paho-mqtt==2.2.0 || exit 2

cat >check.py <<'PYTHON'
import asyncio
import socket
import time
import paho.mqtt.client as paho
from amqtt.broker import Broker

with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]


def connect(name, **options):
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False, reconnect_on_failure=False, **options)
    client.username_pw_set(name)
    client.received = []
    client.on_message = lambda _, __, message: client.received.append(message.payload.decode())
    client.connect("127.0.0.1", port)
    client.loop_start()
    client.subscribe(name, qos=1)
    time.sleep(2)
    return client


def publish(topic):
    connect(f"{topic}-publisher").publish(topic, "hello", qos=1)
    time.sleep(2)


def reconnect(name, closes_first):
    first = connect(name)
    if closes_first:
        first.disconnect()
        time.sleep(2)
    second = connect(name)
    publish(name)
    return second.received


def without_acknowledgment(name):
    first = connect(name, manual_ack=True)
    publish(name)
    first.disconnect()
    time.sleep(1)
    return first.received, connect(name).received


async def main():
    plugin = {"amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": False}}
    await Broker({"listeners": {"default": {"type": "tcp", "bind": f"127.0.0.1:{port}"}}, "plugins": plugin}).start()
    cases = (reconnect, "a", True), (reconnect, "b", False), (without_acknowledgment, "c")
    print(*await asyncio.gather(*(asyncio.to_thread(*case) for case in cases)))


asyncio.run(main())
PYTHON
result=$(env/bin/python check.py 2>log) || { echo "cannot run: $(tail -1 log)" >&2; exit 2; }
echo "amqtt 0.12.1, received after a reconnect, after a takeover, and (unacknowledged, sent again): $result"
[ "$result" = "['hello'] [] (['hello'], [])" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: no messages after a takeover, and no second delivery of an unacknowledged one"
