#!/usr/bin/env bash
# Software: etcd and etcdctl 3.4.23, etcd3 0.12.0 and etcd3gw 2.8.0 (Python), etcd3 1.1.2 (npm)
# Expected: A lock named "deploy" excludes all clients of the same cluster: etcd has a lock service, and every client
#   has a lock function.
# Observed: Three clients hold it concurrently. Only etcdctl, the Go and Java libraries and the server's /v3/lock/lock
#   share one wait queue, at keys "deploy/LEASE". Python's etcd3 and etcd3gw write the key "/locks/deploy", Node's etcd3
#   writes the key "deploy", and they check no other key.
# Impact: Each implementation excludes only clients of the same kind, so a single-language test finds no problem.
# Workaround: In a multi-language system, use the server's lock service with your own lease. POST /v3/lock/lock {"name":
#   ..., "lease": ...} waits for etcdctl.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check etcd3==0.12.0 protobuf==3.20.3 etcd3gw==2.8.0 || cannot_run "failed to install packages from PyPI"
npm install --silent --prefix . etcd3@1.1.2 >log 2>&1 || cannot_run "failed to install etcd3 1.1.2 from npm: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
pids=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

keys() { ETCDCTL_API=3 usr/bin/etcdctl --endpoints $url get "" --prefix --keys-only | grep . || true; }
ETCDCTL_API=3 usr/bin/etcdctl --endpoints $url lock deploy >>log 2>&1 &
pids="$! $pids"
for _ in $(seq 300); do [ -z "$(keys)" ] || break; sleep 0.1; done

cat >lock.js <<'JAVASCRIPT'
const lock = new (require("etcd3").Etcd3)({ hosts: process.argv[2] }).lock("deploy").ttl(600);
lock.acquire().then(() => process.exit(console.log("True")), () => process.exit(console.log("False")));
JAVASCRIPT
cat >locks.py <<'PYTHON'
import sys
import etcd3
import etcd3gw

port = int(sys.argv[1])
print(etcd3.client(port=port).lock("deploy", ttl=600).acquire(timeout=2), etcd3gw.client(port=port).lock("deploy", ttl=600).acquire())
PYTHON
python=$(env/bin/python locks.py $port 2>>log) || cannot_run "$(tail -1 log)"
node="$(node lock.js $url 2>>log) $(node lock.js $url 2>>log)"
server=$(curl -s -m 3 $url/v3/lock/lock -d '{"name": "ZGVwbG95"}' >>log && echo True || echo False)
echo "lock acquired while etcdctl 3.4.23 holds it: Python's etcd3 0.12.0, then etcd3gw 2.8.0: $python; Node's etcd3 1.1.2, twice: $node;" \
  "lock service: $server. Keys: $(keys | sed 's,^deploy/[0-9a-f]*,deploy/LEASE,' | sort -u | paste -sd' ')"
[ "$python, $node, $server" = "True False, True False, False" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: one lock has three holders"
