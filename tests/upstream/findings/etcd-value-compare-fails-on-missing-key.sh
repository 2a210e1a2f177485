#!/usr/bin/env bash
# Software: etcd 3.4.23
# Expected: The transaction condition value("job") != "taken" is true if the key does not exist, so
#   "take the job unless it is taken" also works the first time.
# Observed: Every value comparison on a missing key fails, whatever the operator. The key's version, revisions and lease
#   compare as 0, so version("job") != "5" is true.
# Impact: A program that was tested with existing keys makes no progress on an empty cluster.
# Workaround: Write an empty value first, or check version("job") = "0" and fall back to comparing the value.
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

export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$url
holds() { printf '%s\n\n\n\n' "$1" | usr/bin/etcdctl txn 2>>log | head -1; } # run a transaction with one condition and empty branches
other='value("job") != "taken"'
missing="$(holds "$other"), $(holds 'value("job") = ""'), $(holds 'version("job") != "5"')"
usr/bin/etcdctl put job "" >>log 2>&1 || cannot_run "etcdctl: $(tail -1 log)"
empty="$(holds "$other"), $(holds 'value("job") = ""'), $(holds 'version("job") != "5"')"
echo "etcd 3.4.23, value != 'taken', value = '', version != 5: missing key: $missing; empty value: $empty"
[ "$missing; $empty" = "FAILURE, FAILURE, SUCCESS; SUCCESS, SUCCESS, SUCCESS" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: every value comparison on a missing key fails"
