#!/usr/bin/env bash
# Software: postgres-tq 1.2.1 with psycopg 3.3.11, PostgreSQL 15
# Expected: ttl_zero_callback is called when a task has failed too many times.
# Observed: The queue first commits the task as completed, and then calls the callback. If the reply to that COMMIT is
#   lost, or the process ends, no worker ever calls it.
# Impact: A task that never succeeded counts as completed, and the application's failure handler does not learn of it.
# Workaround: Also look for rows with ttl = 0 before they are pruned.
set -euo pipefail
programs=/usr/lib/postgresql/15/bin
[ -x $programs/postgres ] || { echo "Debian's postgresql-15 is not installed"; exit 2; }
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill -INT $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cd "$workdir"
unprivileged=()  # PostgreSQL does not run as root
[ "$(id -u)" != 0 ] || { chown nobody .; unprivileged=(setpriv --reuid nobody --regid nogroup --clear-groups); }
"${unprivileged[@]}" $programs/initdb --no-sync -U postgres -E UTF8 data >log 2>&1 || { tail -1 log; exit 2; }
"${unprivileged[@]}" $programs/postgres -D data -k "$workdir" -h '' >log 2>&1 &
server=$!
python3 -m venv env
env/bin/pip install -q --disable-pip-version-check postgres-tq==1.2.1 'psycopg[binary]==3.3.11' psycopg-pool==3.3.4 || exit 2

cat >tasks.py <<'PYTHON'
"""Let a task's only lease expire. With "lossy", a relay closes a connection instead of forwarding the reply to a COMMIT."""
import os, select, socket, sys, threading, time
import psycopg
from postgrestq import TaskQueue

name = sys.argv[1]
failures = []

def relay(client):
    is_completing = False
    with client, socket.socket(socket.AF_UNIX) as server:
        server.connect(".s.PGSQL.5432")
        while True:
            source = select.select([client, server], [], [])[0][0]
            data = source.recv(65536)
            if b"SET completed_at" in data:
                is_completing = True
            if not data or (name == "lossy" and is_completing and source is server and b"COMMIT" in data):
                return
            (client if source is server else server).sendall(data)

def accept(listener):
    while True:
        threading.Thread(target=relay, args=[listener.accept()[0]], daemon=True).start()

def connect(address):
    return TaskQueue(f"user=postgres {address}", name, create_table=True, ttl_zero_callback=lambda *task: failures.append(task))

listener = socket.create_server(("127.0.0.1", 0))
threading.Thread(target=accept, args=[listener], daemon=True).start()
first = connect("host=%s port=%d" % listener.getsockname())
second = connect(f"host={os.getcwd()}")
first.add({"send": "receipt"}, lease_timeout=1, ttl=1)
first.get()
time.sleep(1.5)
try:
    first.is_empty()  # checks the leases
except psycopg.OperationalError:
    pass
is_empty = second.is_empty()
print(f"queue is empty: {is_empty}, callbacks: {len(failures)}")
first.pool.close()
second.pool.close()
PYTHON
reliable=$(env/bin/python tasks.py reliable 2>errors) && lossy=$(env/bin/python tasks.py lossy 2>errors) || { cat errors; exit 2; }
echo "postgres-tq 1.2.1, without a fault: $reliable; with a lost reply: $lossy"
[ "$reliable" = "queue is empty: True, callbacks: 1" ] && [ "$lossy" = "queue is empty: True, callbacks: 0" ] ||
  { echo "behavior changed"; exit 1; }
echo "reproduced: a failed task was dropped without its callback"
