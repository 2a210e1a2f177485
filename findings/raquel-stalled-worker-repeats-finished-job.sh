#!/usr/bin/env bash
# Software: raquel 0.3.2 with SQLAlchemy 2.1.10 and psycopg2 2.9.13, PostgreSQL 15
# Expected: "The same job is not picked up by multiple workers", because of its row lock and its status. A job with the
#   status "success" is not processed again.
# Observed: dequeue() claims a job in one transaction, and locks its row in another, without checking the status or the
#   claim again. If the worker stalls for a minute in between, another worker reclaims and finishes the job. The first
#   then processes it too, and overwrites the result.
# Impact: A finished job runs again although no worker has died, and its row shows only one attempt.
# Workaround: Make jobs idempotent, or read the job's status again at the start of the block.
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
env/bin/pip install -q --disable-pip-version-check raquel==0.3.2 'sqlalchemy[asyncio]==2.1.10' psycopg2-binary==2.9.13 || exit 2

cat >jobs.py <<'PYTHON'
"""Stop one worker with SIGSTOP between its claim and its row lock, and run another one a minute later."""
import os, signal, time
import sqlalchemy
from raquel import Raquel

def connect():
    return Raquel(f"postgresql+psycopg2://postgres@/postgres?host={os.getcwd()}")

def stop_before_row_lock(connection, cursor, statement, *details):
    if statement.endswith("FOR UPDATE"):
        os.kill(os.getpid(), signal.SIGSTOP)

def describe_row():
    with connect().engine.connect() as connection:
        return "status %s, attempts %d" % tuple(connection.exec_driver_sql("SELECT status, attempts FROM jobs").one())

def work(jobs, name):
    with jobs.dequeue("mail", claim_as=name) as job:
        if job:
            print(f"{name} runs the job ({describe_row()})", end="; ", flush=True)

connect().create_all()
connect().enqueue(queue="mail", payload="receipt")
first_worker = os.fork()
if first_worker == 0:
    jobs = connect()
    sqlalchemy.event.listen(jobs.engine, "before_cursor_execute", stop_before_row_lock)
    work(jobs, "first")
    os._exit(0)
try:
    os.waitpid(first_worker, os.WUNTRACED)
    time.sleep(61)
    work(connect(), "second")
finally:
    os.kill(first_worker, signal.SIGCONT)
os.waitpid(first_worker, 0)
print(f"at the end: {describe_row()}")
PYTHON
result=$(env/bin/python jobs.py)
echo "raquel 0.3.2: $result"
expected="second runs the job (status claimed, attempts 0); first runs the job (status success, attempts 1)"
[ "$result" = "$expected; at the end: status success, attempts 1" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a worker processed a job that had already succeeded"
