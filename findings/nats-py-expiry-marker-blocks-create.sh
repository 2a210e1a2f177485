#!/usr/bin/env bash
# Software: nats-py 2.17.0, nats-server 2.14.0
# Expected: In a key-value bucket that notifies watchers of expiry, KeyValueConfig(limit_marker_ttl=60), a key created
#   with a TTL of 1 s is gone after 1 s, and another client can create it.
# Observed: For another 60 s, get() returns the key without a value and create() fails for every client. The server
#   leaves a marker to notify watchers of the expiry. keys() and watches recognize the marker, but get() and create()
#   treat it as a value.
# Impact: A lock or leader key whose holder has died stays unavailable until the marker expires, although every watcher
#   was notified immediately that it is free.
# Workaround: In buckets used for locks, omit limit_marker_ttl or set it to 1 s. Alternatively, overwrite the marker
#   with update(key, value, last=revision), using the revision of the valueless entry that get() returned.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
GOPATH="$workdir/go" GOCACHE="$workdir/cache" GOFLAGS=-modcacherw go install github.com/nats-io/nats-server/v2@v2.14.0 >log 2>&1 ||
  cannot_run "failed to install nats-server 2.14.0: $(tail -1 log)"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check nats-py==2.17.0 || cannot_run "failed to install nats-py 2.17.0 from PyPI"
port=$((20000 + RANDOM % 10000))
go/bin/nats-server --jetstream --store_dir data --addr 127.0.0.1 --port $port >log 2>&1 &
server=$!

cat >lifetimes.py <<'PYTHON'
"""Print the results of watch, keys, get and create for an expired key, with and without a marker."""
import asyncio
import sys
import nats
from nats.js.api import KeyValueConfig
from nats.js.errors import KeyNotFoundError, KeyWrongLastSequenceError, NoKeysError


async def result_or_error(call, errors):
    try:
        return await call
    except errors as error:
        return type(error).__name__


async def after_expiry(store):
    watcher = await store.watch("leader")
    assert await watcher.updates(timeout=30) is None  # no initial values
    await store.create("leader", b"me", msg_ttl=1)
    await asyncio.sleep(5)
    await watcher.updates(timeout=30)
    event = await result_or_error(watcher.updates(timeout=1), asyncio.TimeoutError)
    found = await result_or_error(store.get("leader"), KeyNotFoundError)
    yield getattr(event, "operation", event)
    yield await result_or_error(store.keys(), NoKeysError)
    yield getattr(found, "value", found)
    yield await result_or_error(store.create("leader", b"you"), KeyWrongLastSequenceError)


async def main():
    client = await nats.connect(f"nats://127.0.0.1:{sys.argv[1]}", connect_timeout=30)
    stream = client.jetstream(timeout=30)
    for configuration in KeyValueConfig(bucket="told", limit_marker_ttl=600), KeyValueConfig(bucket="untold"):
        store = await stream.create_key_value(configuration)
        print(*[value async for value in after_expiry(store)], end="; ")
    await client.close()


asyncio.run(main())
PYTHON
seen=$(timeout 100 env/bin/python lifetimes.py $port 2>>log) || cannot_run "$(tail -1 log)"
echo "nats-py 2.17.0 and nats-server 2.14.0, key with a 1 s TTL after 5 s; results of watch, keys, get and create" \
  "(with a marker; without): $seen"
[ "$seen" = "PURGE NoKeysError None KeyWrongLastSequenceError; TimeoutError NoKeysError KeyNotFoundError 2; " ] || { echo "behavior changed"; exit 1; }
echo "reproduced: an expired key blocks create()"
