#!/usr/bin/env bash
# Compile an upstream test suite with our glue code: build.sh TARGET DIRECTORY
# Writes DIRECTORY/TARGET/*.test. The sources stay next to them, because the tests read their fixtures there.
set -euo pipefail
ETCD=v3.7.5 ETCD_TESTS=v3.7.4 APISERVER=v0.38.0 GOFAIL=v0.2.0
target=$1 output=$(realpath -m "$2/$1") glue=$(dirname "$(realpath "$0")")

# Copy MODULE@VERSION out of the read-only module cache, without the directives that refer to its repository.
enter_module() {
  go mod download "$1"
  cp -r --no-preserve=mode "$(go env GOMODCACHE)/$1" source
  cd source
  sed -i '/^toolchain /d; /^replace (/,/^)/d' go.mod
  export GOFLAGS="-mod=mod -buildvcs=false"
}

# Replace the text OLD with NEW in FILE: substitute FILE OLD NEW
substitute() {
  grep -qF "$2" "$1" || { echo "$1 no longer contains '$2'; adapt $0" >&2; exit 1; }
  local text
  text=$(<"$1")
  printf '%s\n' "${text/"$2"/"$3"}" >"$1"
}

compile() { go test -c -vet=off -o "$output/" "$@"; }

rm -rf "$output" && mkdir -p "$output" && cd "$output"
case $target in
etcd)
  enter_module "go.etcd.io/etcd/tests/v3@$ETCD_TESTS"
  # The tests expect the programs to print this version.
  GOFLAGS+=" -ldflags=-X=go.etcd.io/etcd/api/v3/version.Version=${ETCD#v}"
  cp "$glue/tercet_wal.go" robustness/report/
  substitute robustness/report/wal.go ':= ReadWAL(lg, dir)' ':= readAnyWAL(lg, dir)'
  # These tests isolate a follower until etcd's leader would have to send it a snapshot. Tercet's log can be
  # longer (docs/storage.md), so the follower would catch up from it, and no snapshot failpoint would be hit.
  lag='minEntriesToGuarantee := entriesToGuaranteeSnapshot(*clus.Cfg)'
  substitute robustness/failpoint/network.go "$lag" "$lag + 3*clus.Cfg.ServerConfig.SnapshotCatchUpEntries"
  compile ./e2e ./robustness
  compile -tags e2e ./common
  ;;
kubernetes)
  export GOTOOLCHAIN=go1.27.3 # an older go command downloads it as a module
  enter_module "k8s.io/apiserver@$APISERVER"
  cp "$glue/external_server.go" pkg/storage/etcd3/testserver/
  substitute pkg/storage/etcd3/testserver/test_server.go 'embed.StartEtcd(cfg)' 'startExternal(cfg)'
  substitute pkg/storage/etcd3/testserver/test_server.go '*embed.Etcd' '*external'
  # The storage packages need one file of this package. The others import 400 more packages.
  find pkg/util/flowcontrol -maxdepth 1 -name '*.go' ! -name apf_context.go -delete
  compile ./pkg/storage/{etcd3,cacher,cacher/delegator,storagebackend/factory}
  ;;
v2) # etcd 3.4's tests, from Debian's sources with Debian's compiler
  ln -s /usr/share/gocode/src/go.etcd.io/etcd/tests source
  GOPATH=/usr/share/gocode GO111MODULE=off GOFLAGS='' GOROOT='' \
    /usr/lib/go/bin/go test -c -vet=off -o e2e.test go.etcd.io/etcd/tests/e2e
  ;;
control) # etcd with its failpoints enabled; release builds have none
  enter_module "go.etcd.io/etcd/server/v3@$ETCD"
  go get -tool "go.etcd.io/gofail@$GOFAIL"
  grep -rl --include='*.go' '// gofail:' . | xargs go tool gofail enable
  go build -o "$output/etcd" .
  ;;
*)
  echo "unknown target '$target'; choose etcd, kubernetes, v2 or control" >&2
  exit 2
  ;;
esac
touch "$output/.built"
