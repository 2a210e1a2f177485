#!/usr/bin/env bash
# Software: msgspec 0.23.0
# Expected: Equal dataclass instances have equal encodings, and decoding and encoding again fills in a missing default.
# Observed: If the input lacks a field that has a plain default, the decoded instance equals one from the constructor,
#   but the encoder omits that field, even with order="deterministic". The decoder leaves the default to the class
#   attribute and the encoder reads only the instance. With slots=True the field is encoded.
# Workaround: Do not hash or compare msgspec's encoding of decoded dataclasses. Read the fields with getattr, or use
#   slots=True.
set -euo pipefail
version=0.23.0
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT; cd "$workdir"
python3 -m venv venv && venv/bin/pip install -q "msgspec==$version" || exit 2

venv/bin/python - <<'PYTHON'
import dataclasses, sys
import msgspec

def encodings(slots):
    @dataclasses.dataclass(slots=slots)
    class Item:
        count: int
        label: str = "none"

    decoded, built = msgspec.json.decode(b'{"count":1}', type=Item), Item(1)
    assert decoded == built
    return [msgspec.json.encode(one, order="deterministic").decode() for one in (decoded, built)]

plain, slotted = encodings(False), encodings(True)
print(f"msgspec {msgspec.__version__}, decoded and constructed: {plain}; with slots: {slotted}")
whole = '{"count":1,"label":"none"}'
if plain != ['{"count":1}', whole] or slotted != [whole, whole]:
    sys.exit("behavior changed")
print("reproduced: two equal dataclass instances have different encodings")
PYTHON
