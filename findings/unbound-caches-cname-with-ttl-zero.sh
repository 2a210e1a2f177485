#!/usr/bin/env bash
# Software: unbound 1.17.1
# Expected: A record with TTL 0 is used only for the transaction in progress, and is not cached (RFC 1035, 3.2.1).
# Observed: unbound follows a CNAME with TTL 0 from an earlier response for later queries of the same second.
# Impact: TTL 0 does not keep an alias out of the cache. If the server has stopped returning it, or returns it only for
#   address queries, a later query gets the records of the old target.
# Workaround: Allow for one second of caching, and request SRV records by a name that never has a CNAME.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'unbound=1.17.1*' libevent-2.1-7 libprotobuf-c1 libpython3.11 libnghttp2-14 >log 2>&1 || cannot_run "failed to download unbound 1.17.1 from Debian: $(tail -1 log)"
for package in *.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract $package"; done
{ python3 -m venv venv && venv/bin/pip install -q dnspython==2.7.0; } >log 2>&1 || cannot_run "failed to install dnspython: $(tail -1 log)"
port=$((20000 + RANDOM % 10000))
cat >unbound.conf <<CONF
server:
  directory: "$workdir"
  chroot: ""
  username: ""
  pidfile: ""
  use-syslog: no
  interface: 127.0.0.1@$port
  do-not-query-localhost: no
  module-config: iterator
stub-zone:
  name: "lab"
  stub-addr: 127.0.0.1@$((port + 1))
CONF
LD_LIBRARY_PATH=$(echo "$workdir"/usr/lib/*-linux-gnu) usr/sbin/unbound -d -c unbound.conf >log 2>&1 &
pids=$!
sleep 2
kill -0 $pids 2>/dev/null || cannot_run "unbound did not start: $(tail -1 log)"

cat >probe.py <<'PYTHON'
"""Serve db*.lab as a CNAME with TTL 0, change its target between two queries, and count the stale responses."""
import socket
import sys
import threading

import dns.message
import dns.query
import dns.rrset

port, target = int(sys.argv[1]), "old.lab."
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", port + 1))


def serve():
    while True:
        data, sender = server.recvfrom(512)
        response = dns.message.make_response(dns.message.from_wire(data))
        response.flags |= dns.flags.AA
        question = response.question[0]
        if str(question.name).lower().startswith("db"):
            response.answer.append(dns.rrset.from_text(question.name, 0, "IN", "CNAME", target))
        else:
            text = "192.0.2.1" if question.rdtype == dns.rdatatype.A else "2001:db8::1"
            response.answer.append(dns.rrset.from_text(question.name, 0, "IN", question.rdtype, text))
        server.sendto(response.to_wire(), sender)


def alias(name, kind):
    return str(dns.query.udp(dns.message.make_query(name, kind), "127.0.0.1", port=port, timeout=5).answer[0][0])


threading.Thread(target=serve, daemon=True).start()
stale = 0
for number in range(10):
    target = "old.lab."
    assert alias(f"db{number}.lab", "A") == target
    target = "new.lab."
    stale += alias(f"db{number}.lab", "AAAA") != target
print(stale)
PYTHON
stale=$(venv/bin/python probe.py $port 2>log) || cannot_run "the queries failed: $(tail -1 log)"
echo "unbound 1.17.1: $stale of 10 later queries followed the old CNAME with TTL 0"
[ "$stale" -ge 5 ] || { echo "behavior changed"; exit 1; }
echo "reproduced: unbound caches a CNAME with TTL 0"
