#!/usr/bin/env bash
# Software: msgspec 0.23.0
# Expected: A Struct with eq=False and its own __eq__ derives != from it, as a dataclass and a plain class do.
# Observed: != still compares identities, so two instances are both equal and unequal: (True, True).
# Workaround: Add `__ne__ = object.__ne__` to the class.
set -euo pipefail
version=0.23.0
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT; cd "$workdir"
python3 -m venv venv && venv/bin/pip install -q "msgspec==$version" || exit 2

venv/bin/python - <<'PYTHON'
import dataclasses, sys
import msgspec

def same_index(self, other):
    return self.index == other.index

@dataclasses.dataclass(eq=False)
class AsDataclass:
    index: int
    __eq__ = same_index

class AsStruct(msgspec.Struct, eq=False):
    index: int
    __eq__ = same_index

class WithWorkaround(AsStruct):
    __ne__ = object.__ne__

seen = {cls.__name__: (cls(1) == cls(1), cls(1) != cls(1)) for cls in (AsDataclass, AsStruct, WithWorkaround)}
print(f"msgspec {msgspec.__version__}, (==, !=): {seen}")
if list(seen.values()) != [(True, False), (True, True), (True, False)]:
    sys.exit("behavior changed")
print("reproduced: two Structs are both equal and unequal")
PYTHON
