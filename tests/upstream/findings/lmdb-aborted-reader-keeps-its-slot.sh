#!/usr/bin/env bash
# Software: lmdb 3.0.0 (Python)
# Expected: abort() ends a read-only transaction and frees its slot in the reader table, as mdb_txn_abort does.
# Observed: The slot stays taken until the Python object is freed. With max_readers=4, the fifth begin() raises
#   ReadersFullError although all earlier transactions have been aborted.
# Impact: A program that keeps finished transactions, for example in objects that record past requests, fails after
#   126 of them with the default settings.
# Workaround: Drop every reference to a transaction after abort().
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check lmdb==3.0.0 || exit 2

"$workdir/env/bin/python" - "$workdir/data" <<'PYTHON'
import sys
import lmdb


def completed_reads(keeps_objects):
    """Begin and abort up to 10 read-only transactions, one at a time. Return how many could begin."""
    kept = []
    with lmdb.open(f"{sys.argv[1]}-{keeps_objects}", max_readers=4) as database:
        for count in range(10):
            try:
                transaction = database.begin()
            except lmdb.ReadersFullError:
                return count
            transaction.abort()
            if keeps_objects:
                kept.append(transaction)
    return 10


seen = completed_reads(True), completed_reads(False)
print("lmdb 3.0.0, max_readers=4, reads that begin out of 10: {} if the aborted objects are kept, {} if not".format(*seen))
if seen != (4, 10):
    sys.exit("behavior changed")
print("reproduced: an aborted transaction keeps its reader slot")
PYTHON
