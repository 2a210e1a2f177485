#!/usr/bin/env bash
# Software: CoreDNS 1.8.4 with the etcd plugin, etcd 3.4.23
# Expected: CoreDNS returns the record stored for a name. As in any zone, adding an address for disk.box.example.net
#   does not affect box.example.net.
# Observed: CoreDNS responds to a query with all records below the name, and returns the name's own record only if there
#   are none.
# Impact: box.example.net resolves to the address of disk.box.example.net instead of its own, until the last record
#   below it is deleted.
# Workaround: Do not put names below a name that has an address. Use box-disk.example.net instead.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
micromamba create -y -q -p "$workdir/conda" -c conda-forge coredns=1.8.4 >log 2>&1 || cannot_run "failed to install CoreDNS 1.8.4 from conda-forge: $(tail -1 log)"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1)); dns=$((port + 2))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
pids=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"
cat >Corefile <<COREFILE
example.net:$dns {
  bind 127.0.0.1
  etcd {
    path /dns
    endpoint $url
  }
}
COREFILE
conda/bin/coredns -conf Corefile >log.dns 2>&1 &
pids="$pids $!"

cat >query.py <<'PYTHON'
"""Query the A record of a name. If the response has exactly one address, print it (the last 4 bytes)."""
import socket
import sys

name = b"".join(bytes([len(label)]) + label.encode() for label in sys.argv[2].split("."))
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
    sock.settimeout(5)
    sock.connect(("127.0.0.1", int(sys.argv[1])))
    sock.send(b"\0\7\1\0\0\1\0\0\0\0\0\0" + name + b"\0\0\1\0\1")
    response = sock.recv(512)
count = int.from_bytes(response[6:8], "big")
print(socket.inet_ntoa(response[-4:]) if count == 1 else f"{count} addresses")
PYTHON
query() { python3 query.py $dns "$1.example.net" 2>>log.query || echo nothing; }
ctl() { ETCDCTL_API=3 usr/bin/etcdctl --endpoints $url "$@" >>log 2>&1 || cannot_run "etcdctl: $(tail -1 log)"; }
ctl put /dns/net/example/box '{"host": "192.0.2.1"}'
for _ in $(seq 300); do alone=$(query box); [ "$alone" = nothing ] || break; sleep 0.1; done
[ "$alone" != nothing ] || cannot_run "CoreDNS did not respond: $(tail -1 log.dns)"
ctl put /dns/net/example/box/disk '{"host": "192.0.2.2"}'
shadowed=$(query box) disk=$(query disk.box)
ctl del /dns/net/example/box/disk
after=$(query box)
echo "CoreDNS 1.8.4, address of box.example.net: $alone; after adding disk.box.example.net ($disk): $shadowed; after deleting it: $after"
[ "$alone $disk $shadowed $after" = "192.0.2.1 192.0.2.2 192.0.2.2 192.0.2.1" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a subdomain's record shadows its parent's record"
