#!/usr/bin/env bash
# Software: lmdb 3.0.0 (Python)
# Expected: A loop over a cursor that calls cursor.delete() for each record deletes all records, in either direction.
# Observed: A forward loop leaves every second record, and a backward loop leaves all but the last. delete() advances
#   the cursor to the next record, and the iterator then moves it again.
# Impact: A loop that purges expired records leaves half of them. A test with a single record passes.
# Workaround: Use transaction.delete(key), which the iterator accounts for. To delete from the cursor to the end, use
#   `while cursor.delete(): pass`.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check lmdb==3.0.0 || exit 2

"$workdir/env/bin/python" - "$workdir/data" <<'PYTHON'
import sys
import lmdb


def left(iterate, by_cursor=True):
    """Store the keys 1 to 6, delete each key that the loop visits, and return the remaining keys."""
    with database.begin(write=True) as transaction, transaction.cursor() as cursor:
        for number in b"123456":
            transaction.put(bytes([number]), b"")
        for key in iterate(cursor):
            cursor.delete() if by_cursor else transaction.delete(key)
        keys = b"".join(cursor.iternext(values=False)).decode()
        transaction.drop(database.open_db(txn=transaction), delete=False)
        return keys


def forwards(cursor):
    return cursor.iternext(values=False)


def backwards(cursor):
    return cursor.iterprev(values=False)


database = lmdb.open(sys.argv[1])
seen = left(forwards), left(backwards), left(forwards, by_cursor=False), left(backwards, by_cursor=False)
print("lmdb 3.0.0, keys remaining of 123456 after cursor.delete() in a loop: forward '{}', backward '{}'; "
      "after transaction.delete(key) '{}' and '{}'".format(*seen))
if seen != ("246", "12345", "", ""):
    sys.exit("behavior changed")
print("reproduced: the loop deletes only every second record")
PYTHON
