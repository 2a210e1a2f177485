#!/usr/bin/env bash
# Software: etcdctl 3.4.23 (v2 API), etcd 3.4.23
# Expected: If the response to `etcdctl mk --in-order` is lost, the command fails, as `etcdctl mk` does, because the write
#   may have taken effect and is not idempotent.
# Observed: etcdctl sends the request to the next endpoint and exits with status 0. The directory then has two keys with the value.
# Impact: A queue that is built on in-order keys gets a job twice, and the producer sees no error.
# Workaround: Pass --no-sync and one endpoint, or put a unique ID into each value.
set -euo pipefail
workdir=$(mktemp -d); servers=
trap '[ -z "$servers" ] || kill $servers 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in *.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract $package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --enable-v2 --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
servers=$!

cat >relay.py <<'PYTHON'
"""Forward requests from two ports to etcd. Drop the response to the first write of each path."""
import http.client
import http.server
import sys
import threading

etcd_port = int(sys.argv[1])
written_paths = set()


class Relay(http.server.BaseHTTPRequestHandler):
    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        etcd = http.client.HTTPConnection("127.0.0.1", etcd_port)
        etcd.request(self.command, self.path, body, dict(self.headers))
        response = etcd.getresponse()
        content = response.read()
        if self.command != "GET" and self.path not in written_paths:
            written_paths.add(self.path)
            return
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = forward


for port in sys.argv[2:]:
    threading.Thread(target=http.server.HTTPServer(("127.0.0.1", int(port)), Relay).serve_forever).start()
PYTHON
python3 relay.py $port $((port + 2)) $((port + 3)) >relay.log 2>&1 &
servers="$servers $!"
first=http://127.0.0.1:$((port + 2)); second=http://127.0.0.1:$((port + 3))
for _ in $(seq 300); do curl -sf $second/health >/dev/null && break; sleep 0.1; done
curl -sf $second/health >/dev/null || cannot_run "etcd or the relay did not respond: $(tail -1 log)"

status_of() { ETCDCTL_API=2 usr/bin/etcdctl --no-sync --timeout 10s --total-timeout 30s --endpoints $first,$second "$@" >/dev/null 2>&1 && echo 0 || echo $?; }
plain=$(status_of mk /job resize)
in_order=$(status_of mk --in-order /jobs resize)
count=$(curl -s $url/v2/keys/jobs | grep -o '"value":"resize"' | wc -l)
echo "etcdctl 3.4.23, first response lost: mk exits with $plain; mk --in-order exits with $in_order and creates $count keys"
[ "$plain $in_order $count" = "4 0 2" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: one mk --in-order creates two keys"
