#!/usr/bin/env bash
# Software: ZODB 6.4, FileStorage with default options
# Expected: Committed transactions survive the end of the process at any moment, including during pack().
# Observed: pack() renames Data.fs to Data.fs.old, and then Data.fs.pack to Data.fs. If the process ends between the two
#   renames, the next start finds no Data.fs and creates an empty database, without an error.
# Impact: The application continues without its data. The next pack() deletes Data.fs.old and overwrites Data.fs.pack,
#   which are the only copies.
# Workaround: Before opening the storage, rename Data.fs.pack to Data.fs if only the former exists.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check ZODB==6.4 || exit 2

cat >pack.py <<'PYTHON'
"""Commit three times and pack. With "interrupted", exit right before the second rename."""
import os, sys, time
import transaction, ZODB

def exit_before_rename(event, args):
    if event == "os.rename" and args[0].endswith(".fs.pack"):
        os._exit(0)

database = ZODB.DB(sys.argv[1] + ".fs")
root = database.open().root()
for count in (1, 2, 3):
    root["count"] = count
    transaction.commit()
time.sleep(0.1)
if sys.argv[1] == "interrupted":
    sys.addaudithook(exit_before_rename)
database.pack()
database.close()
PYTHON
content() {
  env/bin/python pack.py "$1"
  env/bin/python -c "import ZODB; print(dict(ZODB.DB('$1.fs').open().root()))"
}
complete=$(content complete)
interrupted=$(content interrupted)
echo "ZODB 6.4, root after a complete pack: $complete; after an interrupted one: $interrupted"
[ "$complete" = "{'count': 3}" ] && [ "$interrupted" = "{}" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the database is empty after an interrupted pack"
