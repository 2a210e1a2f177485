#!/usr/bin/env bash
# Software: cbor2 6.3.0
# Expected: Tag 55799 (self-described CBOR, RFC 8949, 3.4.6) does not affect the data, so a file decodes the same with
#   and without it. The tag exists so that `file` and other tools can identify CBOR files.
# Observed: cbor2 6 decodes the content of this tag as immutable: maps become frozendict and arrays become tuples.
# Impact: cbor2's command-line tool prints the whole map as a single JSON string with Python quoting, which `jq` and
#   similar tools cannot query.
# Workaround: Omit the tag from files that users read with `python -m cbor2.tool`, and identify a file by its first
#   item.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check cbor2==6.3.0 || exit 2
python="$workdir/env/bin/python"

plain=$(printf '\xa1\x63key\x81\x01' | "$python" -m cbor2.tool)
tagged=$(printf '\xd9\xd9\xf7\xa1\x63key\x81\x01' | "$python" -m cbor2.tool)
types=$("$python" -c '
import cbor2
value = cbor2.loads(b"\xd9\xd9\xf7\xa1\x63key\x81\x01")
print(type(value).__name__, type(value["key"]).__name__)')

echo "cbor2 6.3.0, {\"key\": [1]}: without the tag: $plain; with the tag: $tagged; Python types: $types"
[ "$plain" = '{"key": [1]}' ] && [ "$types" = "frozendict tuple" ] && [ "${tagged:0:1}" = '"' ] ||
    { echo "behavior changed"; exit 1; }
echo "reproduced: a self-described map is printed as a string"
