#!/usr/bin/env bash
# Software: lmdb 3.0.0 (Python)
# Expected: cursor.set_range(key) moves to the first key >= key, and cursor.iternext() continues from there. Together
#   they return all records from that key on, and none if the key is past the last record.
# Observed: For a key past the last record they return the whole database. set_range returns False and leaves the cursor
#   unpositioned, and iteration on an unpositioned cursor starts at the first record.
# Impact: A query for "everything after N" works until there is nothing new, and then returns all records again.
# Workaround: Iterate only if set_range returned True.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check lmdb==3.0.0 || exit 2

"$workdir/env/bin/python" - "$workdir/data" <<'PYTHON'
import sys
import lmdb


def since(key):
    """Return all keys from this key on, without checking the result of set_range."""
    with database.begin() as transaction, transaction.cursor() as cursor:
        cursor.set_range(key)
        return b" ".join(cursor.iternext(values=False)).decode()


database = lmdb.open(sys.argv[1])
with database.begin(write=True) as transaction:
    for key in (b"1", b"2", b"3"):
        transaction.put(key, b"event")
print(f"lmdb 3.0.0, keys 1 2 3: from 2: '{since(b'2')}'; from 3: '{since(b'3')}'; from 4: '{since(b'4')}'")
if (since(b"2"), since(b"3"), since(b"4")) != ("2 3", "3", "1 2 3"):
    sys.exit("behavior changed")
print("reproduced: a seek past the last key returns all records")
PYTHON
