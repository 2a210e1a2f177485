#!/usr/bin/env bash
# Software: snowflake-id 1.1.0 (npm)
# Expected: Two hosts never generate the same ID as long as each has its own `mid`, "a machine id or any random number".
# Observed: Machine IDs 0 and 1 collide whenever both generate an ID in the same millisecond: 0 is treated as unset and
#   replaced by the default, 1. Larger machine IDs are reduced modulo 1023, not 1024.
# Impact: If hosts are numbered from 0, as in Kubernetes, the first two generate duplicate IDs.
# Workaround: Use machine IDs from 1 to 1022.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
npm install --silent --prefix . snowflake-id@1.1.0 >log 2>&1 || cannot_run "failed to install snowflake-id 1.1.0 from npm: $(tail -1 log)"
cat >machines.js <<'JAVASCRIPT'
const Snowflake = require("snowflake-id").default;

/** Return whether two generators, called alternately 10000 times each, produce a duplicate ID. */
function collide(...mids) {
  const machines = mids.map((mid) => new Snowflake({ mid }));
  const seen = new Set();
  for (let turn = 0; turn < 10000; turn++) machines.forEach((machine) => seen.add(machine.generate()));
  return seen.size < 20000;
}
console.log(collide(1, 2), collide(0, 1), collide(0, 1023), collide(1, 1024));
JAVASCRIPT
seen=$(timeout 60 node machines.js 2>>log) || cannot_run "$(tail -1 log)"
echo "snowflake-id 1.1.0, duplicate IDs (machine IDs 1 and 2, 0 and 1, 0 and 1023, 1 and 1024): $seen"
[ "$seen" = "false true false true" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: machine IDs 0 and 1 generate the same IDs"
