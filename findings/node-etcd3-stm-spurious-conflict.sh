#!/usr/bin/env bash
# Software: etcd3 1.1.2 (npm), etcd 3.4.23
# Expected: client.stm().transact(...) retries after a concurrent write and succeeds if there is none.
# Observed: Without any other client, it fails with STMConflictError after 4 attempts if it reads one key and writes
#   another that was modified more recently. By default it requires the written keys to be unchanged since the read keys
#   were last modified, rather than since they were read.
# Impact: A total can be computed from a price once, and not again until the price changes.
# Workaround: Use client.stm({ isolation: 1 }) (Isolation.Serializable in TypeScript), which checks that no key it read
#   has changed.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
npm install --silent --prefix . etcd3@1.1.2 >log 2>&1 || cannot_run "failed to install etcd3 1.1.2 from npm: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

cat >total.js <<'JAVASCRIPT'
const { Etcd3 } = require("etcd3");

async function main() {
  const client = new Etcd3({ hosts: process.argv[2] });
  const total = (options) =>
    client.stm(options).transact(async (transaction) => {
      const price = await transaction.get("price").number();
      await transaction.put("total").value(3 * price);
    }).then(() => "done", (error) => error.constructor.name);
  await client.put("price").value(10);
  console.log(await total(), await total(), await total({ isolation: 1 }));
  client.close();
}
main();
JAVASCRIPT
seen=$(timeout 60 node total.js $url 2>>log) || cannot_run "$(tail -1 log)"
echo "etcd3 1.1.2 from npm, computing a total from a price (first run, second run, with isolation 1): $seen"
[ "$seen" = "done STMConflictError done" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a transaction reports a conflict without a concurrent writer"
