#!/usr/bin/env bash
# Software: redislock 0.9.4 (Go), Redis 7.0.15
# Expected: If clients lock a key with distinct tokens, such as Options{Token: "worker-10"} ("a unique value that is
#   used to identify the lock"), one obtains the lock and the others get ErrNotObtained. The holder can obtain it again
#   with the same token.
# Observed: worker-1 obtains the lock that worker-10 holds. The token and the metadata are stored in Redis as one
#   string, which is compared only up to the length of the new token. The reverse order is not affected, nor are
#   deployments with fewer than 10 workers.
# Impact: worker-10 does not notice the loss until it releases the lock.
# Workaround: End each token with a character that appears nowhere else in any token ("worker-1;"), or omit the token so
#   that the library generates one of fixed length.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'redis-server=5:7.0.15*' 'redis-tools=5:7.0.15*' liblzf1 libjemalloc2 >log 2>&1 || cannot_run "failed to install Redis 7.0.15 from Debian: $(tail -1 log)"
for package in *.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
cat >main.go <<'GO'
package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/bsm/redislock"
	"github.com/redis/go-redis/v9"
)

func main() {
	client := redis.NewClient(&redis.Options{Network: "unix", Addr: "redis"})
	for _, name := range []string{"worker-10", "worker-2", "worker-1", "worker-10"} {
		_, err := redislock.Obtain(context.Background(), client, "report", time.Minute, &redislock.Options{Token: name})
		if err != nil && !errors.Is(err, redislock.ErrNotObtained) {
			panic(err)
		}
		fmt.Println(err == nil)
	}
}
GO
export GOPATH="$workdir/go" GOCACHE="$workdir/cache" GOFLAGS=-modcacherw
{ go mod init findings && go get github.com/bsm/redislock@v0.9.4 github.com/redis/go-redis/v9@v9.24.1 && go build -o lock .; } >log 2>&1 ||
  cannot_run "failed to install redislock 0.9.4: $(tail -1 log)"
LD_LIBRARY_PATH=$(echo usr/lib/*-linux-gnu) usr/bin/redis-server --port 0 --unixsocket redis --save '' >log 2>&1 &
server=$!
for _ in $(seq 300); do [ -S redis ] && break; sleep 0.1; done
seen=$(timeout 60 ./lock 2>>log | paste -sd ' ') || cannot_run "$(tail -1 log)"
echo "redislock 0.9.4, lock obtained without any release (workers 10, 2, 1, and 10 again): $seen"
[ "$seen" = "true false true false" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: worker-1 acquires the lock that worker-10 holds"
