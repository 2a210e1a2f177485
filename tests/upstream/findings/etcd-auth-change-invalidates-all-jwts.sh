#!/usr/bin/env bash
# Software: etcd 3.4.23
# Expected: With `--auth-token jwt,...,ttl=1h`, a token is valid for 1 hour. It is signed and carries its expiry time,
#   so members need not store it.
# Observed: Any change to a user, role or password immediately invalidates the tokens of all users. A token records the
#   auth store revision at which it was issued, and etcd rejects older revisions. Simple tokens remain valid. The error
#   is "revision of auth store is old", not the error for an expired token.
# Impact: Clients that reauthenticate only on the expired-token error, such as npm's etcd3, fail until they are
#   restarted.
# Workaround: Make clients reauthenticate on both errors, and change users only when it is acceptable for all clients to
#   do so.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' 'etcd-client=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
for package in etcd-*.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
echo "a secret of this test" >secret
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$url
ctl() { usr/bin/etcdctl --dial-timeout 20s --command-timeout 20s "$@" >>log 2>&1 || cannot_run "etcdctl: $(tail -1 log)"; }

read_with() { # TOKEN
  curl -s $url/v3/kv/range -H "Authorization: $1" -d '{"key": "a2V5"}' | sed 's/{"error":"\([^"]*\).*/\1/; s/{"header".*/ok/'
}
try() { # TOKEN_TYPE: read with one token before and after another user is added
  usr/bin/etcd --auth-token "$1" --data-dir "$1" --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
  server=$!
  for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
  curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"
  ctl user add root:secret; ctl user grant-role root root; ctl auth enable
  local token; token=$(curl -s $url/v3/auth/authenticate -d '{"name": "root", "password": "secret"}' | sed 's/.*"token":"\([^"]*\).*/\1/')
  before=$(read_with "$token")
  ctl --user root:secret user add somebody:else
  after=$(read_with "$token")
  kill $server; wait $server || true; server=
}

try simple; simple="$before, $after"
try jwt,sign-method=HS256,priv-key=secret,ttl=1h; signed="$before, $after"
echo "etcd 3.4.23, read before and after another user is added: simple token: $simple; JWT: $signed"
[ "$simple; $signed" = "ok, ok; ok, etcdserver: revision of auth store is old" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: adding a user invalidates the tokens of all other users"
