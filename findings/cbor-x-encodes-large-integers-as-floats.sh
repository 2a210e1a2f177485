#!/usr/bin/env bash
# Software: cbor-x 1.6.9 (npm), compared with cbor 10.0.12 (npm)
# Expected: cbor-x encodes integers as CBOR integers, as the cbor package does.
# Observed: It does so only for integers that fit in 32 bits. Values from 4294967296 up (and below -4294967296) are
#   encoded as floats: a timestamp in seconds is an integer, but the same timestamp in milliseconds is not.
# Impact: A counter changes type when it grows too large. Python decodes 1700000000000.0, which is not valid as an index
#   or as an argument to range(). Go's fxamacker/cbor rejects it where an int64 is expected.
# Workaround: Encode BigInt(number), which is written as a 64-bit integer, or use the cbor package.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check cbor2==6.3.0 || cannot_run "failed to install cbor2 6.3.0 from PyPI"
npm install --silent --prefix . cbor-x@1.6.9 cbor@10.0.12 >log 2>&1 || cannot_run "failed to install packages from npm: $(tail -1 log)"

cat >write.js <<'JAVASCRIPT'
const numbers = [1700000000, 1700000000000, BigInt(1700000000000)];
process.stdout.write(require(process.argv[2]).encode(numbers));
JAVASCRIPT
read_back() { node write.js "$1" | env/bin/python -c 'import cbor2, sys; print(*cbor2.load(sys.stdin.buffer))'; }
from_cbor_x=$(read_back cbor-x) from_cbor=$(read_back cbor)
echo "timestamp in seconds, in milliseconds and as a BigInt, decoded by Python: cbor-x 1.6.9: $from_cbor_x; cbor 10.0.12: $from_cbor"
[ "$from_cbor_x" = "1700000000 1700000000000.0 1700000000000" ] && [ "$from_cbor" = "1700000000 1700000000000 1700000000000" ] ||
  { echo "behavior changed"; exit 1; }
echo "reproduced: an integer wider than 32 bits is encoded as a float"
