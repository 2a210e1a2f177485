#!/usr/bin/env bash
# Software: etcd 3.7.5
# Expected: A MemberUpdate that fails with "Peer URLs already exists" has no effect, now or later.
# Observed: After a clean restart, MemberList shows the rejected URL, so two members have the same peer URL. The
#   database keeps the old URL, which returns at the first restart after the next snapshot.
# Impact: A mistyped command that etcd has rejected changes a member's listed address, possibly days later.
# Workaround: After a rejected update, update the member to its current URLs.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
{ go mod init finding && go get -tool go.etcd.io/etcd/server/v3@v3.7.5 && go build -o etcd go.etcd.io/etcd/server/v3; } \
  >log 2>&1 || cannot_run "etcd 3.7.5 needs Go 1.26: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
learner_peer=http://127.0.0.1:$((port + 2))
start() {
  ./etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/health >/dev/null && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
restart() { kill $server; wait $server || true; server=; start; }
member() { curl -s "$url/v3/cluster/member/$1" -d "$2"; }
members_at_peer() { member list '{}' | grep -o "\"$peer\"" | wc -l; }

start
id=$(member add "{\"peerURLs\": [\"$learner_peer\"], \"isLearner\": true}" | sed -n 's/.*"member": *{"ID": *"\([0-9]*\)".*/\1/p')
[ -n "$id" ] || cannot_run "etcd did not add the learner"
error=$(member update "{\"ID\": \"$id\", \"peerURLs\": [\"$peer\"]}" | grep -o 'Peer URLs already exists' | sort -u || true)
before=$(members_at_peer)
restart
after=$(members_at_peer)
member update "{\"ID\": \"$id\", \"peerURLs\": [\"$learner_peer\"]}" >/dev/null
restart
corrected=$(members_at_peer)
echo "etcd 3.7.5, update error: '$error'; members with that URL: $before, after a restart $after, with the workaround $corrected"
[ "$error/$before/$after/$corrected" = "Peer URLs already exists/1/2/1" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a rejected member update appears in the member list after a restart"
