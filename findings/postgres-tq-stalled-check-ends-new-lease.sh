#!/usr/bin/env bash
# Software: postgres-tq 1.2.1 with psycopg 3.3.11, PostgreSQL 15
# Expected: Other workers pick up a task only after its lease time, and only an expired lease uses up an attempt.
# Observed: A worker lists the tasks with expired leases, and then releases each without checking its lease again. If
#   another worker has released and taken the task in between, the first one ends the new lease.
# Impact: Two workers run the task within one lease, or it is reported as failed while its last attempt is running.
# Workaround: None is known. Make tasks safe to run concurrently, and give them spare attempts.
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
"""Stop one worker with SIGSTOP between its two statements, while another takes the task again."""
import os, signal, sys, time
from postgrestq import TaskQueue

LEASE_SECONDS = 5

def connect():
    return TaskQueue(f"user=postgres host={os.getcwd()}", "mail", create_table=True)

def stop_before_release(frame, event, argument):
    if event == "call" and frame.f_code.co_name == "get_updated_expired_task":
        os.kill(os.getpid(), signal.SIGSTOP)

first_worker = os.fork()
if first_worker == 0:
    queue = connect()
    queue.add({"send": "receipt"}, LEASE_SECONDS, ttl=5)
    queue.get()
    time.sleep(LEASE_SECONDS + 0.5)
    sys.setprofile(stop_before_release)
    queue.check_expired_leases()
    os._exit(0)
try:
    os.waitpid(first_worker, os.WUNTRACED)
    queue = connect()
    queue.check_expired_leases()
    leased_at = time.monotonic()
    task = queue.get()[0]
finally:
    os.kill(first_worker, signal.SIGCONT)
os.waitpid(first_worker, 0)
next_task = queue.get()[0]
print(f"taken: {task}; taken again: {next_task}; within the lease: {time.monotonic() - leased_at < LEASE_SECONDS}")
queue.pool.close()
PYTHON
result=$(env/bin/python tasks.py)
echo "postgres-tq 1.2.1, $result"
[ "$result" = "taken: {'send': 'receipt'}; taken again: {'send': 'receipt'}; within the lease: True" ] ||
  { echo "behavior changed"; exit 1; }
echo "reproduced: a task was handed out twice within one lease"
