#!/usr/bin/env bash
# Software: etcd 3.4.23
# Expected: An etcd 3.4 member without --name that listens for peers on 0.0.0.0 starts, as it does on localhost or with
#   a name.
# Observed: If the host has a default route, etcd advertises that route's address but leaves its generated
#   --initial-cluster at localhost. It then fails to start because of a mismatch between two flags that the user did not
#   set. With any --name, it starts on every host.
# Impact: The same command line works on a host without a default route (a sandbox, a container without a network, a
#   test) and fails elsewhere.
# Workaround: Give every member a --name, or set both --initial-advertise-peer-urls and --initial-cluster. Test startup
#   scripts on a host with a default route.
set -euo pipefail
version=3.4.23
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT; cd "$workdir"
ip route get 192.0.2.1 >/dev/null 2>&1 || { echo "cannot run: this host has no default route"; exit 2; }
apt-get download -q "etcd-server=$version*" >/dev/null 2>&1 && dpkg -x etcd-server*.deb . || exit 2

try() { # start etcd with these flags and print the log message that shows the outcome
    timeout 5 usr/bin/etcd --logger=zap --data-dir "$(mktemp -d -p .)" --listen-peer-urls http://0.0.0.0:52380 "$@" 2>&1 |
        grep -oE 'now serving peer|--initial-cluster has [^ ]+ but missing from --initial-advertise-peer-urls' | head -1 || true
}
unnamed=$(try) named=$(try --name one)
echo "etcd $version, peer listener on 0.0.0.0: without a name: '$unnamed'; with a name: '$named'"
[[ $unnamed = "--initial-cluster has default=http://localhost:2380"* ]] && [ "$named" = "now serving peer" ] ||
    { echo "behavior changed"; exit 1; }
echo "reproduced: without a name, etcd rejects its own default flags"
