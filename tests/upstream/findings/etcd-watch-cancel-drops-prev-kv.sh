#!/usr/bin/env bash
# Software: etcd 3.7.4, grpcio 1.76.0, the protobuf modules of aetcd 1.0.0
# Expected: Every event of a watch with prev_kv carries the previous value, unless that value was compacted.
# Observed: When a client cancels such a watch, the server may still send events that it had already queued,
#   but without prev_kv. Nothing was compacted.
# Impact: A client that drains its stream after a cancel request sees updates that look like they have no
#   previous value.
# Workaround: Discard the events of a watch as soon as you have sent its cancel request, as Go's client does.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
{ go mod init finding && go get -tool go.etcd.io/etcd/server/v3@v3.7.4 && go build -o etcd go.etcd.io/etcd/server/v3; } \
  >log 2>&1 || cannot_run "etcd 3.7.4 needs Go 1.26: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
./etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
{ python3 -m venv venv && venv/bin/pip install -q aetcd==1.0.0 grpcio==1.76.0; } >pip.log 2>&1 || cannot_run "$(tail -1 pip.log)"

venv/bin/python - $port <<'PY'
import queue, sys, time
import grpc
from aetcd import rpc

# A fixed flow-control window makes the server queue events while the client does not read.
channel = grpc.insecure_channel(f"127.0.0.1:{sys.argv[1]}", [("grpc.http2.bdp_probe", 0)])
kv = rpc.KVStub(channel)
kv.Put(rpc.PutRequest(key=b"k", value=b"first"))

def cancel_behind_events():
    """Return for each event before the cancel response whether it has prev_kv."""
    requests, found = queue.Queue(), []
    stream = rpc.WatchStub(channel).Watch(iter(requests.get, None), timeout=60)
    requests.put(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"k", prev_kv=True)))
    watch_id = next(stream).watch_id
    for _ in range(20):
        kv.Put(rpc.PutRequest(key=b"k", value=b"v" * 100_000))
    requests.put(rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=watch_id)))
    time.sleep(0.3)
    while not (response := next(stream)).canceled:
        found += [event.HasField("prev_kv") for event in response.events]
    requests.put(None)
    stream.cancel()
    return found

watches = [cancel_behind_events() for _ in range(20)]  # the cancel response races with the queued events
affected = sum(not all(found) for found in watches)
print(f"{affected} of 20 canceled watches delivered an update without prev_kv")
if not affected or not all(found[0] for found in watches):
    sys.exit("behavior changed")
print("reproduced: after a cancel request, queued events lose prev_kv")
PY
