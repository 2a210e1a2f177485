#!/usr/bin/env bash
# Software: etcd3gw 2.8.0 (Python), etcd 3.4.23
# Expected: When etcd restarts, a watch raises an error, ends or resumes.
# Observed: It does none of these. Events are read in a pool thread, and the connection error is stored in that thread's
#   result, which is never checked. All other calls on the same client work again immediately.
# Impact: The event loop blocks forever without an event, an error or a log message.
# Workaround: Call client.watch_once(key, timeout=..., start_revision=...) in your own loop, with the last mod_revision
#   plus 1.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check etcd3gw==2.8.0 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
start() {
  usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/health | grep -q true && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
put() { usr/bin/etcdctl --endpoints $url put key "$1" >/dev/null; }
wait_for() { for _ in $(seq 100); do grep -q "$1" output && return; sleep 0.1; done; }

cat >watch.py <<'PYTHON'
import sys
import etcd3gw

client = etcd3gw.client(host="127.0.0.1", port=int(sys.argv[1]))
try:
    events, _ = client.watch("key")
    print("watching", flush=True)
    for event in events:
        print(event["kv"]["value"].decode(), flush=True)
    print("watch ended", flush=True)
except Exception as error:
    print(type(error).__name__, flush=True)
PYTHON
start
env/bin/python watch.py "$port" >output 2>&1 &
watch=$!
wait_for watching; sleep 1
put before; wait_for before
kill $server; wait $server || true
start
for number in 1 2 3 4 5; do put "after$number"; sleep 2; done
alive=no; ! kill $watch 2>/dev/null || alive=yes
echo "etcd3gw 2.8.0, 1 write, a restart, then 5 writes in 10 s: watcher output: $(paste -sd, output); still waiting: $alive"
[ "$(paste -sd, output)/$alive" = watching,before/yes ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the watch delivers nothing after a restart"
