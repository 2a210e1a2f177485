#!/usr/bin/env bash
# Build a program of an etcd release from its Go module: build_etcd.sh VERSION OUTPUT [server|etcdctl|etcdutl]
# Without Go 1.26 or later it builds nothing and exits with status 0; the tests then report the missing program.
set -euo pipefail
version=$1 output=$(realpath -m "$2") package=go.etcd.io/etcd/${3:-server}/v3

go_minor=$(go env GOVERSION 2>/dev/null | sed -n 's/^go1\.\([0-9]*\).*/\1/p' || true)
if [ "${go_minor:-0}" -lt 26 ]; then
  echo "etcd $version needs Go 1.26 or later on PATH (https://go.dev/dl/); tests against it are skipped."
  exit 0
fi

echo "building $package $version ..."
module=$(mktemp -d)
trap 'rm -rf "$module"' EXIT
cd "$module"
# etcd's go.mod has replace directives, which `go install` rejects; a throwaway module ignores them.
{
  go mod init etcd-build &&
    go get -tool "$package@v$version" &&
    go build -o "$output" "$package"
} >log 2>&1 || { cat log >&2; exit 1; }
