#!/usr/bin/env bash
# Software: tooz 9.2.0, etcd3gw 2.8.0, etcd 3.4.23
# Expected: get_groups() returns the groups that were created, with the etcd3 driver as with the other drivers.
# Observed: The etcd3 driver also returns each group member as a group, without the last character of its name. Groups
#   and members are keys under one prefix. The driver lists all of them and strips the last character of each, assuming
#   that it is a slash.
# Impact: A service that iterates over all groups works only until a member joins one.
# Workaround: Use group names without a slash, and discard results that contain one.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check tooz==9.2.0 etcd3gw==2.8.0 || cannot_run "failed to install packages from PyPI"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

env/bin/python - "$url" <<'PYTHON'
import sys
from tooz import coordination

coordinator = coordination.get_coordinator(f"etcd3+{sys.argv[1]}", b"alice")
coordinator.start()
coordinator.create_group(b"workers").get()
before = coordinator.get_groups().get()
coordinator.join_group(b"workers").get()
after = coordinator.get_groups().get()
coordinator.stop()
print(f"tooz 9.2.0, one group: {before}, after alice has joined it: {after}")
if (before, after) != ([b"workers"], [b"workers", b"workers/alic"]):
    sys.exit("behavior changed")
print("reproduced: a member is listed as a group")
PYTHON
