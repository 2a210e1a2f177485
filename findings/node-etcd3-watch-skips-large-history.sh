#!/usr/bin/env bash
# Software: etcd3 1.1.2 (npm), @grpc/grpc-js 1.14.7, etcd 3.4.23
# Expected: A watch with startRevision(n) delivers all events since revision n or reports an error. It tracks the
#   revision so that it can resume after a lost connection.
# Observed: If more than 4 MiB were written since n, the watch skips those events without an error and delivers only
#   later ones. etcd sends up to 1,000 revisions of history in one message, and gRPC for JavaScript rejects messages
#   over 4 MiB. The library then reconnects and resumes after the revision of the "watch created" response, which is the
#   current revision.
# Impact: A watch that was disconnected during heavy writes loses events the same way. Python's etcd3 and aetcd have the
#   same limit but raise an exception.
# Workaround: Use new Etcd3({..., grpcOptions: {"grpc.max_receive_message_length": -1}}).
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
npm install --silent --prefix . etcd3@1.1.2 @grpc/grpc-js@1.14.7 >log 2>&1 || cannot_run "failed to install etcd3 1.1.2 from npm: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
  --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
for _ in $(seq 300); do curl -sf $url/health >/dev/null && break; sleep 0.1; done
curl -sf $url/health >/dev/null || cannot_run "etcd did not respond: $(tail -1 log)"

cat >watch.js <<'JAVASCRIPT'
const { Etcd3 } = require("etcd3");
const sleep = (seconds) => new Promise((wake) => setTimeout(wake, 1000 * seconds));

async function watch(options) { // collect the events and errors of a watch that starts at the first write
  const client = new Etcd3({ hosts: process.argv[2], ...options });
  const received = [];
  const watcher = await client.watch().prefix("job/").startRevision("2").create();
  watcher.on("put", (kv) => received.push(kv.key.toString()));
  watcher.on("error", (error) => received.push(`error: ${error}`));
  return received;
}

(async () => {
  const client = new Etcd3({ hosts: process.argv[2] });
  for (let number = 0; number < 50; number++) await client.put(`job/${number}`).value("x".repeat(100_000));
  const limited = await watch({});
  const unlimited = await watch({ grpcOptions: { "grpc.max_receive_message_length": -1 } });
  await sleep(4);
  await client.put("job/last").value("small");
  for (let wait = 0; wait < 100 && !(limited.includes("job/last") && unlimited.includes("job/last")); wait++) await sleep(0.1);
  console.log(`etcd3 1.1.2, 50 keys of 100 kB, then a small one: events received: ${limited.length} (${limited});`,
    `without the gRPC size limit: ${unlimited.length}`);
  process.exit(limited.join() === "job/last" && unlimited.length === 51 ? 0 : 1);
})();
JAVASCRIPT
node watch.js $url || { echo "behavior changed"; exit 1; }
echo "reproduced: 50 events are lost without an error"
