#!/usr/bin/env bash
# Software: Durus 4.3, FileStorage
# Expected: If a process ends while it creates a database, the next start completes the file, at least with repair=True.
# Observed: The header is written in several steps, directly to the final name. Only a file of length 0 counts as new, so
#   every later start raises ShortRead.
# Impact: A service that is killed during its first start fails at every restart. No data is lost.
# Workaround: Delete the file, or create the database under another name and rename it.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check durus==4.3 || exit 2

cat >create.py <<'PYTHON'
"""Create a database, and exit as soon as its first bytes have reached the file."""
import os, sys
from durus.file_storage import FileStorage

def exit_after_first_write(frame, event, argument):
    if os.path.exists("data.durus") and os.path.getsize("data.durus"):
        os._exit(0)

sys.setprofile(exit_after_first_write)
FileStorage("data.durus")
PYTHON
cat >reopen.py <<'PYTHON'
from durus.file_storage import FileStorage
from durus.utils import ShortRead

try:
    FileStorage("data.durus", repair=True)
    print("opened")
except ShortRead:
    print("ShortRead")
PYTHON
env/bin/python create.py
first=$(env/bin/python reopen.py)
second=$(env/bin/python reopen.py)
echo "Durus 4.3, two starts with repair=True on the file of $(wc -c <data.durus) bytes: $first, $second"
[ "$first $second" = "ShortRead ShortRead" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a database whose creation was interrupted cannot be opened"
