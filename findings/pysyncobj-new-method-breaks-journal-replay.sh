#!/usr/bin/env bash
# Software: PySyncObj 0.3.17
# Expected: Adding a replicated method to a program with an existing journal is safe, because the journal refers only to
#   the old methods, which still exist. The "ver" argument is intended for upgrades without downtime.
# Observed: After the restart, replay calls different methods. The journal stores indexes into the name-sorted list of
#   replicated methods rather than names, so a new method shifts all methods that sort after it.
# Impact: The state changes without any error. In this script, a withdrawal is replayed as setting the balance.
# Workaround: Mark each added method @replicated(ver=1), later ones ver=2 and so on, even if all nodes are stopped for
#   the upgrade. Never rename or remove a method, and never reorder the consumers.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check pysyncobj==0.3.17 || exit 2

cat >account.py <<'PYTHON'
"""Replay the account's journal, or create one with 10 - 3, and print the balance. Arguments: PORT [version of the new method]."""
import os
import sys
import time
from pysyncobj import SyncObj, SyncObjConf, replicated


class Account(SyncObj):
    def __init__(self, port):
        super().__init__(f"127.0.0.1:{port}", [], SyncObjConf(journalFile="journal"))
        self.balance = 0

    @replicated
    def add(self, amount):
        self.balance += amount

    @replicated
    def take(self, amount):
        self.balance -= amount

    if len(sys.argv) > 2:
        @replicated(ver=int(sys.argv[2]))
        def correct(self, amount):
            self.balance = amount


new = not os.path.exists("journal")
account = Account(sys.argv[1])
while not account.isReady():  # wait until the journal has been replayed
    time.sleep(0.05)
if new:
    account.add(10, sync=True)
    account.take(3, sync=True)
print(account.balance)
account.destroy()
PYTHON
port=$((20000 + RANDOM % 10000))
balance() { timeout 60 env/bin/python account.py $port "$@" 2>>log || echo nothing; }
first=$(balance) again=$(balance) more=$(balance 0) versioned=$(balance 1)
echo "PySyncObj 0.3.17, balance after 10 - 3: $first; after a restart: $again; with a new method: $more; with the new method at ver=1: $versioned"
case "$first $again $more $versioned" in
  "7 7 3 7") echo "reproduced: journal replay calls the wrong methods" ;;
  *nothing*) echo "cannot run: $(tail -1 log)" >&2; exit 2 ;;
  *) echo "behavior changed"; exit 1 ;;
esac
