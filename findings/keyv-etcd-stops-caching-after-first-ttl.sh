#!/usr/bin/env bash
# Software: keyv 5.6.0, @keyv/etcd 2.1.1, etcd 3.4.23
# Expected: Keyv with its etcd store and a ttl of 2 s keeps each value for 2 s after it is set.
# Observed: It caches only during the first 2 s of the program. The store creates one lease when it is opened and
#   attaches all values to it. When that lease expires, all values are deleted, including the newest, and every later
#   `set` returns false without throwing.
# Impact: Callers see ordinary cache misses, and the only symptom is the load on the backend. Tests finish before the
#   lease expires.
# Workaround: Pass the ttl to Keyv instead of KeyvEtcd, so that Keyv stores an expiry time in each value. etcd then
#   keeps values until they are overwritten.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
npm install --silent --prefix . keyv@5.6.0 @keyv/etcd@2.1.1 >log 2>&1 || cannot_run "failed to install @keyv/etcd 2.1.1 from npm: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

cat >cache.mjs <<'JAVASCRIPT'
import Keyv from "keyv";
import KeyvEtcd from "@keyv/etcd";

const address = process.argv[2];
const sleep = (seconds) => new Promise((wake) => setTimeout(wake, 1000 * seconds));

async function probe(cache) { // return the results of set and get, immediately and after 10 s
  cache.on("error", () => {});
  const first = [await cache.set("report", "1"), await cache.get("report")];
  await sleep(10);
  return [...first, await cache.set("report", "2"), await cache.get("report")].join();
}

const inStore = await probe(new Keyv({ store: new KeyvEtcd(address, { ttl: 2000 }) }));
const inKeyv = await probe(new Keyv({ store: new KeyvEtcd(address), ttl: 2000, namespace: "other" }));
console.log(`${inStore}; ${inKeyv}`);
process.exit();
JAVASCRIPT
seen=$(timeout 100 node cache.mjs 127.0.0.1:$port 2>>log) || cannot_run "$(tail -1 log)"
echo "keyv 5.6.0 with @keyv/etcd 2.1.1, set and get immediately and after 10 s (ttl on the store; ttl on Keyv): $seen"
[ "$seen" = "true,1,false,; true,1,true,2" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the cache stores nothing after its first 2 s"
