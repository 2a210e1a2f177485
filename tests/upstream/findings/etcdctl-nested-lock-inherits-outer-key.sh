#!/usr/bin/env bash
# Software: etcdctl 3.4.23
# Expected: The command run by `etcdctl lock NAME COMMAND` finds the key and revision of its lock in ETCD_LOCK_KEY and
#   ETCD_LOCK_REV. It can pass them on as a fencing token, or make its writes conditional on the key.
# Observed: etcdctl does not overwrite these variables if they are already set. With nested locks, the inner command
#   receives the values of the outer lock.
# Impact: A command that checks whether it still holds "job" actually checks whether "night" is held. A shell started
#   under `etcdctl lock` passes its values to every lock acquired in it.
# Workaround: Run env -u ETCD_LOCK_KEY -u ETCD_LOCK_REV etcdctl lock NAME COMMAND.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

unset ETCD_LOCK_KEY ETCD_LOCK_REV
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$url
lock() { usr/bin/etcdctl lock "$@" 2>>log || cannot_run "lock: $(tail -1 log)"; }
print_name='echo ${ETCD_LOCK_KEY%/*}' # the key is the lock name, a slash and a number
alone=$(lock job -- sh -c "$print_name")
inside=$(lock night -- usr/bin/etcdctl lock job -- sh -c "$print_name")
cleaned=$(lock night -- env -u ETCD_LOCK_KEY -u ETCD_LOCK_REV usr/bin/etcdctl lock job -- sh -c "$print_name")
echo "etcdctl 3.4.23, lock name passed to a command under lock 'job': '$alone'; nested in lock 'night': '$inside';" \
  "nested with the variables unset: '$cleaned'"
[ "$alone $inside $cleaned" = "job night job" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the inner command receives the key of the outer lock"
