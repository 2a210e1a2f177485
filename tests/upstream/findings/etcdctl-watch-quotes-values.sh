#!/usr/bin/env bash
# Software: etcdctl 3.4.23
# Expected: `etcdctl watch KEY -- COMMAND` runs the command after each change with the value in ETCD_WATCH_VALUE, as the
#   v2 `etcdctl exec-watch` did.
# Observed: The value is formatted as a Go string literal: in quotes, with \n for newlines, \" for quotes and \x.. for
#   non-text bytes. In addition, the first command that fails ends the watch.
# Workaround: Treat the event only as a notification, read the key with `etcdctl get --print-value-only`, and end the
#   command with `|| true`.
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

ctl() { usr/bin/etcdctl --endpoints $url "$@"; }
ctl put config 'say "hi"' >/dev/null # revision 2, where the watch starts
ctl put config $'two\nlines' >/dev/null
ctl put config 'one more' >/dev/null
status=0
timeout 20 usr/bin/etcdctl --endpoints $url watch --rev 2 config -- \
  sh -c 'printf "%s\n" "$ETCD_WATCH_VALUE" >>values; test "$ETCD_WATCH_VALUE" = "\"say \\\"hi\\\"\""' >log 2>&1 || status=$?
echo "etcdctl 3.4.23, 3 changes: the command received $(paste -sd' ' values) and failed on its second run; watch exit status: $status"
[ "$(cat values)" = '"say \"hi\""'$'\n''"two\nlines"' ] && [ $status = 1 ] || { echo "behavior changed"; exit 1; }
echo "reproduced: values are quoted, and a failing command ends the watch"
