#!/usr/bin/env bash
# Software: etcd 3.4.23
# Expected: `member update` changes the peer URLs of a learner, and nothing else. etcd 3.7.5 does that.
# Observed: `member list` shows the learner as a voter from then on, also after a restart. Raft still treats it as a
#   learner: the only real voter keeps committing writes, although the other member has never started.
# Impact: The list overstates the number of voters, and thus the failures that the cluster tolerates.
# Workaround: Remove the learner, and add it again with the new URLs.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
start() {
  usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/health >/dev/null && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$url
ctl() { usr/bin/etcdctl "$@" 2>>errors || cannot_run "etcdctl $1: $(tail -1 errors)"; }
is_learner() { ctl member list | awk '/unstarted/ {print $NF}'; }

start
id=$(ctl member add second --learner --peer-urls http://127.0.0.1:$((port + 2)) | awk '/^Member/ {print $2}')
before=$(is_learner)
ctl member update "$id" --peer-urls http://127.0.0.1:$((port + 3)) >>log
after=$(is_learner)
kill $server; wait $server || true; server=
start
restarted=$(is_learner)
write=$(ctl put key value)
echo "etcd 3.4.23, is learner: $before before the update, $after after it, $restarted after a restart; a write with 1 of 2 members: $write"
[ "$before/$after/$restarted/$write" = true/false/false/OK ] || { echo "behavior changed"; exit 1; }
echo "reproduced: an updated learner is listed as a voter, but is not part of the quorum"
