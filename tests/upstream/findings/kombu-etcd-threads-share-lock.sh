#!/usr/bin/env bash
# Software: kombu 5.7.0, python-etcd 0.4.5, etcd 3.4.23
# Expected: kombu's etcd transport locks a queue for each operation, so two threads with separate connections can
#   publish to it concurrently.
# Observed: Some calls raise "Lock not found". kombu identifies the owner of a lock by host name and process ID, so the
#   second thread takes the first thread's lock for its own, and loses it when the first thread releases it.
# Impact: A process with an embedded Celery worker, or a threaded web server, fails to send some of its tasks.
# Workaround: Use the transport from one thread per process.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check kombu==5.7.0 python-etcd==0.4.5 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --enable-v2 --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

env/bin/python - "$port" <<'PYTHON'
import sys
from concurrent.futures import ThreadPoolExecutor
from kombu import Connection

def publish(count):
    errors = []
    with Connection(f"etcd://127.0.0.1:{sys.argv[1]}/") as connection:
        producer = connection.Producer(routing_key="jobs")
        for number in range(count):
            try:
                producer.publish(number)
            except Exception as error:
                errors.append(str(error))
    return errors

alone = publish(200)
with ThreadPoolExecutor(2) as pool:
    together = [error for errors in pool.map(publish, [100, 100]) for error in errors]
print(f"kombu 5.7.0 on etcd 3.4.23, 200 messages: {len(alone)} errors with one thread, {len(together)} with two:", *set(together))
if alone or "Lock not found" not in together:
    sys.exit("behavior changed")
print("reproduced: threads of one process share the lock of a queue")
PYTHON
