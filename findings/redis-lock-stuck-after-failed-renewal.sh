#!/usr/bin/env bash
# Software: python-redis-lock 4.0.1, Redis 7.0.15
# Expected: A worker that runs each job in `with lock:`, reusing one Lock with auto_renewal=True, gets an error if it
#   loses the lock (the host was suspended, or a client called reset(), which exists for stuck locks) and continues with
#   the next job.
# Observed: No worker gets the lock again. The renewal thread exits with the error, but the Lock object still considers
#   it running. The next acquire() takes the lock in Redis, finds the thread "already started" and raises, leaving the
#   lock held until it expires.
# Impact: A worker that keeps retrying locks out all other workers permanently.
# Workaround: Create a new Lock for each job.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'redis-server=5:7.0.15*' 'redis-tools=5:7.0.15*' liblzf1 libjemalloc2 >log 2>&1 || cannot_run "failed to install Redis 7.0.15 from Debian: $(tail -1 log)"
for package in *.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check python-redis-lock==4.0.1 redis==8.2.1 ||
  cannot_run "failed to install python-redis-lock 4.0.1 from PyPI"
LD_LIBRARY_PATH=$(echo usr/lib/*-linux-gnu) usr/bin/redis-server --port 0 --unixsocket redis --save '' >log 2>&1 &
server=$!
for _ in $(seq 300); do [ -S redis ] && break; sleep 0.1; done

cat >worker.py <<'PYTHON'
"""Count how often another client can acquire the lock after each of 10 jobs, 0.5 s apart, before and after a reset."""
import time
from redis import Redis
from redis_lock import AlreadyAcquired, AlreadyStarted, Lock, NotAcquired

client = Redis(unix_socket_path="redis")
mine = Lock(client, "jobs", expire=3, auto_renewal=True)


def free_after_ten_jobs():
    free = 0
    for _ in range(10):
        try:
            with mine:
                pass
        except (AlreadyStarted, AlreadyAcquired):
            pass
        other = Lock(client, "jobs", expire=3)
        if other.acquire(blocking=False):
            free += 1
            other.release()
        time.sleep(0.5)
    return free


print(free_after_ten_jobs())
try:
    with mine:
        mine.reset()
        time.sleep(4)
except NotAcquired:
    print("lost")
print(free_after_ten_jobs())
PYTHON
seen=$(timeout 60 env/bin/python worker.py 2>>log | paste -sd ' ') || cannot_run "$(tail -1 log)"
echo "python-redis-lock 4.0.1, jobs (out of 10) after which the lock is free, before and after the lock is lost once: $seen"
[ "$seen" = "10 lost 0" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: after the lock is lost once, no worker can use it again"
