#!/usr/bin/env bash
# Build an etcd server release from its Go module: build_etcd.sh VERSION OUTPUT
# Without Go 1.26 or later it builds nothing and exits with status 0; the tests then report the missing server.
set -euo pipefail
version=$1 output=$(realpath -m "$2")

go_minor=$(go env GOVERSION 2>/dev/null | sed -n 's/^go1\.\([0-9]*\).*/\1/p' || true)
if [ "${go_minor:-0}" -lt 26 ]; then
  echo "etcd $version needs Go 1.26 or later on PATH (https://go.dev/dl/); tests against it are skipped."
  exit 0
fi

echo "building etcd $version ..."
module=$(mktemp -d)
trap 'rm -rf "$module"' EXIT
cd "$module"
# etcd's go.mod has replace directives, which `go install` rejects; a throwaway module ignores them.
{
  go mod init etcd-build &&
    go get -tool "go.etcd.io/etcd/server/v3@v$version" &&
    go build -o "$output" go.etcd.io/etcd/server/v3
} >log 2>&1 || { cat log >&2; exit 1; }
