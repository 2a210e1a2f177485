#!/usr/bin/env bash
# Software: redis-semaphore 5.8.0 (npm), Redis 7.0.15
# Expected: A Semaphore holder keeps its permit for its own lockTimeout ("time after semaphore will be auto released"),
#   and longer if it renews it. A nightly export that takes 20 s can share a limit with calls that take 2 s.
# Observed: Each acquire attempt evicts all holders older than the caller's own lockTimeout, here 2 s. Callers with
#   equal timeouts, as in a test, exclude each other correctly.
# Impact: A semaphore with 1 permit has 2 holders. The export finds out at its next renewal, 16 s after acquiring; until
#   then isAcquired is true.
# Workaround: Give all semaphores on a key the same lockTimeout, the longest one needed.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'redis-server=5:7.0.15*' 'redis-tools=5:7.0.15*' liblzf1 libjemalloc2 >log 2>&1 || cannot_run "failed to install Redis 7.0.15 from Debian: $(tail -1 log)"
for package in *.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
npm install --silent --prefix . redis-semaphore@5.8.0 ioredis@6.2.0 >log 2>&1 || cannot_run "failed to install redis-semaphore 5.8.0 from npm: $(tail -1 log)"
LD_LIBRARY_PATH=$(echo usr/lib/*-linux-gnu) usr/bin/redis-server --port 0 --unixsocket redis --save '' >log 2>&1 &
server=$!
for _ in $(seq 300); do [ -S redis ] && break; sleep 0.1; done

cat >permits.js <<'JAVASCRIPT'
const { Redis } = require("ioredis");
const { Semaphore } = require("redis-semaphore");

const client = new Redis({ path: "redis" });
const semaphore = (lockTimeout) => new Semaphore(client, "database", 1, { lockTimeout, acquireTimeout: 500 });

async function main() {
  const first = semaphore(20000);
  if (!(await first.tryAcquire())) throw new Error("the only permit is already held");
  await new Promise((resolve) => setTimeout(resolve, 3000));
  console.log(await semaphore(20000).tryAcquire(), await semaphore(2000).tryAcquire(), first.isAcquired);
  process.exit();
}
main();
JAVASCRIPT
seen=$(timeout 60 node permits.js 2>>log) || cannot_run "$(tail -1 log)"
echo "redis-semaphore 5.8.0, held permit (acquired with an equal timeout, acquired with a shorter timeout, holder's isAcquired): $seen"
[ "$seen" = "false true true" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a semaphore with 1 permit has 2 holders"
