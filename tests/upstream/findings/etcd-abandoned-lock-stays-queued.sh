#!/usr/bin/env bash
# Software: etcd 3.7.4
# Expected: A Lock request that its client abandons leaves the wait queue.
# Observed: It does if it is already waiting. If the client disconnects while the request's key is still being
#   written, the key stays until its lease ends.
# Impact: The key later becomes the holder although no client knows about it, and it blocks all other waiters
#   for as long as the lease is kept alive.
# Workaround: After any failed Lock request, delete the key NAME/LEASE_ID_IN_HEX or revoke the lease.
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

python3 - $port <<'PY'
import base64, http.client, json, sys, time

def send(path, **body):
    connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=30)
    connection.request("POST", f"/v3/{path}", json.dumps(body))
    return connection

def call(path, **body):
    return json.load(send(path, **body).getresponse())

def encode(text):
    return base64.b64encode(text.encode()).decode()

def abandon(name, delays):
    """Hold a lock, abandon one request for it after each delay, and count the keys that those leave."""
    call("lock/lock", name=encode(name), lease=call("lease/grant", TTL=600)["ID"])
    for seconds in delays:
        waiter = send("lock/lock", name=encode(name), lease=call("lease/grant", TTL=600)["ID"])
        time.sleep(seconds)
        waiter.close()
    time.sleep(2)
    return int(call("kv/range", key=encode(f"{name}/"), range_end=encode(f"{name}0"))["count"]) - 1

late, early = abandon("late", [1] * 3), abandon("early", [n / 50_000 for n in range(200)])
print(f"keys left: {late} by 3 requests abandoned after 1 s, {early} by 200 abandoned within 4 ms")
if late or not early:
    sys.exit("behavior changed")
print("reproduced: a Lock request that is abandoned during its write stays in the queue")
PY
