#!/usr/bin/env bash
# Software: Durus 4.3, FileStorage
# Expected: Committed transactions survive the end of the process at any moment, including during pack().
# Observed: pack() renames the database to NAME.prepack, and then NAME.pack to NAME. If the process ends between the two
#   renames, the next start creates an empty database, without an error, even with repair=True.
# Impact: The application continues without its data, which remains only in NAME.prepack and NAME.pack.
# Workaround: Before opening the storage, rename NAME.pack to NAME if only the former exists.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check durus==4.3 || exit 2

cat >database.py <<'PYTHON'
"""Print the root, or commit and pack. With "interrupted", exit right before the second rename."""
import os, sys
from durus.connection import Connection
from durus.file_storage import FileStorage

def exit_before_rename(event, args):
    if event == "os.rename" and args[0].endswith(".pack"):
        os._exit(0)

action, name = sys.argv[1:]
connection = Connection(FileStorage(name, repair=True))
if action == "print":
    print(dict(connection.get_root()))
else:
    connection.get_root()["count"] = 3
    connection.commit()
    if name == "interrupted":
        sys.addaudithook(exit_before_rename)
    connection.pack()
PYTHON
content() {
  env/bin/python database.py pack "$1" >&2
  env/bin/python database.py print "$1" | tail -1
}
complete=$(content complete)
interrupted=$(content interrupted)
echo "Durus 4.3, root after a complete pack: $complete; after an interrupted one: $interrupted"
[ "$complete" = "{'count': 3}" ] && [ "$interrupted" = "{}" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the database is empty after an interrupted pack"
