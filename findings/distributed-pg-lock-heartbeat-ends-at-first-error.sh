#!/usr/bin/env bash
# Software: distributed-pg-lock 0.1.2 with SQLAlchemy 2.1.10, PostgreSQL 15
# Expected: The heartbeat keeps a lock with a timeout of 30 s through a database outage of 4 s. If the lock is lost
#   anyway, is_acquired is false.
# Observed: The first error ends the heartbeat thread, so the lock expires while its block is running, and another
#   owner takes it. If its own query fails too, is_acquired is still true.
# Impact: After a restart of the database or one broken connection, two processes can run the block at the same time.
# Workaround: Stop working when health_check() reports that the lock's heartbeat is not active.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill -INT $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

programs=/usr/lib/postgresql/15/bin
[ -x $programs/postgres ] || cannot_run "Debian's postgresql-15 is not installed"
cd "$workdir"
unprivileged=()  # PostgreSQL does not run as root
[ "$(id -u)" != 0 ] || { chown nobody .; unprivileged=(setpriv --reuid nobody --regid nogroup --clear-groups); }
"${unprivileged[@]}" $programs/initdb --no-sync -U postgres -E UTF8 data >log 2>&1 || cannot_run "$(tail -1 log)"
"${unprivileged[@]}" $programs/postgres -D data -k "$workdir" -h '' -c timezone=UTC >log 2>&1 &
server=$!
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check distributed-pg-lock==0.1.2 sqlalchemy==2.1.10 psycopg2-binary==2.9.13 ||
  cannot_run "failed to install packages from PyPI"

cat >locks.py <<'PYTHON'
"""Hold two locks, which are renewed every 10 s. The database rejects connections during one renewal of the first."""
import logging, os, time
from contextlib import contextmanager
import psycopg2
from distributed_pg_lock import DistributedLockManager, db

logging.disable()  # the package logs to standard output
admin = psycopg2.connect(host=os.getcwd(), user="postgres").cursor()
admin.connection.autocommit = True
admin.execute("CREATE DATABASE app")
db.initialize(db_url=f"postgresql+psycopg2://postgres@/app?host={os.getcwd()}")
db.create_tables()

@contextmanager
def outage():
    admin.execute("ALTER DATABASE app ALLOW_CONNECTIONS false")
    admin.execute("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = 'app'")
    yield
    admin.execute("ALTER DATABASE app ALLOW_CONNECTIONS true")

holder = DistributedLockManager(lock_timeout_minutes=0.5)
rival = DistributedLockManager(lock_timeout_minutes=0.5)
with holder.get_lock("interrupted") as interrupted:
    time.sleep(5)
    with holder.get_lock("control"):
        time.sleep(3)
        with outage():
            time.sleep(4)
        time.sleep(28)
        print(rival.get_lock("control").acquire())
        print(rival.get_lock("interrupted").acquire())
        with outage():
            print(interrupted.is_acquired)
PYTHON
seen=$(timeout 120 env/bin/python locks.py 2>errors | paste -sd ' ') || cannot_run "$(tail -1 errors)"
echo "distributed-pg-lock 0.1.2, a rival takes the other lock, a rival takes the interrupted one, its holder's is_acquired: $seen"
[ "$seen" = "False True True" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: one failed heartbeat gives the lock two holders"
