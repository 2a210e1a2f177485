#!/usr/bin/env bash
# Software: etcdctl 3.4.23
# Expected: On SIGTERM, `etcdctl lock NAME COMMAND` forwards the signal to the command or exits without it, and releases
#   the lock.
# Observed: etcdctl catches the signal, keeps the lock and continues to wait for the command, which receives no signal.
# Impact: If etcdctl is a container's entry point, or the main process of any service in which only that process is
#   signaled, every stop lasts until the grace period ends and all processes are killed. The command dies in the middle
#   of its work, and the lock stays held until it expires.
# Workaround: Signal the whole process group (`kill -- -$group`, tini -g, systemd's default KillMode) or the command
#   itself.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
pids=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

cat >work.sh <<'END_OF_WORK'
trap 'echo stopped >>events; exit' TERM
echo $$ >pid; echo began >>events
while sleep 0.1; do :; done
END_OF_WORK
touch events
wait_for() { for _ in $(seq 300); do grep -q "$1" events && return; sleep 0.1; done; cannot_run "timed out waiting for '$1' from the command"; }
ETCDCTL_API=3 usr/bin/etcdctl --endpoints $url lock job -- bash work.sh >log.lock 2>&1 &
lock=$!
wait_for began
pids="$pids $(cat pid)"
kill $lock
sleep 8
command_events=$(paste -sd, events) alive=no; ! kill -0 $lock 2>/dev/null || alive=yes
kill "$(cat pid)"
wait_for stopped
wait $lock && status=0 || status=$?
echo "etcdctl 3.4.23, 8 s after SIGTERM: still running: $alive; command events: $command_events;" \
  "after SIGTERM to the command itself: $(paste -sd, events); etcdctl exit status: $status"
[ "$alive/$command_events/$status" = yes/began/0 ] || { echo "behavior changed"; exit 1; }
echo "reproduced: etcdctl lock does not forward SIGTERM"
