#!/usr/bin/env bash
# Software: etcd 3.7.4
# Expected: The gauge etcd_debugging_server_alarms is 1 while an alarm is active, and 0 or absent otherwise.
# Observed: The gauge counts the requests since the process started, not the active alarms. With one active NOSPACE alarm,
#   it is 2 after a second activation, and absent after a restart. When the alarm is then disarmed, it is -1.
# Impact: An alert on this gauge ends at a restart, although the cluster still rejects writes. After the disarming, it
#   also misses the next alarm, which raises the gauge only to 0.
# Workaround: Alert on /health, or on the result of `etcdctl alarm list`.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
{ go mod init finding && go get -tool go.etcd.io/etcd/server/v3@v3.7.4 && go build -o etcd go.etcd.io/etcd/server/v3; } \
  >log 2>&1 || cannot_run "etcd 3.7.4 needs Go 1.26: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
post() { curl -sf "$url/v3/$1" -d "$2"; }
start() {
  ./etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/readyz >/dev/null && return; sleep 0.1; done
  cannot_run "etcd does not respond: $(tail -1 log)"
}
alarm() { post maintenance/alarm "{\"action\": \"$1\", \"memberID\": \"$member\", \"alarm\": \"NOSPACE\"}" >/dev/null; }
seen=
observe() { # STEP
  active=$(post maintenance/alarm '{"action": "GET"}' | grep -c NOSPACE || true)
  gauge=$(curl -sf $url/metrics | awk '/^etcd_debugging_server_alarms[{]/ { print $2 }')
  echo "etcd 3.7.4, $1: $active active, gauge ${gauge:-absent}"
  seen="$seen$active ${gauge:-absent};"
}

start
member=$(post maintenance/status '{}' | sed -n 's/.*"member_id": *"\([0-9]*\)".*/\1/p')
alarm ACTIVATE; observe "activated"
alarm ACTIVATE; observe "activated again"
kill $server; wait $server || true; server=
start; observe "restarted"
alarm DEACTIVATE; observe "disarmed"
alarm ACTIVATE; observe "activated after that"
[ "$seen" = "1 1;1 2;1 absent;0 -1;1 0;" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: etcd_debugging_server_alarms does not show whether an alarm is active"
