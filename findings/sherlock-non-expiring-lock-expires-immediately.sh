#!/usr/bin/env bash
# Software: sherlock 0.4.1 (Python), Redis 7.0.15
# Expected: A RedisLock created with expire=None is held until it is released: "If explicitly set to None, lock will not
#   expire".
# Observed: The lock expires as soon as it is acquired. None is sent as -1, and the Redis script is meant to skip the
#   expiry for -1. Script arguments are strings, which never equal a number, so the lock gets a TTL of -1 s.
# Impact: acquire() returns True for every client. No error is raised until release().
# Workaround: Set a sufficiently long expiry, RedisLock(name, expire=86400). If other clients cannot wait that long, use
#   a shorter one and call renew().
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'redis-server=5:7.0.15*' 'redis-tools=5:7.0.15*' liblzf1 libjemalloc2 >log 2>&1 || cannot_run "failed to install Redis 7.0.15 from Debian: $(tail -1 log)"
for package in *.deb; do dpkg -x "$package" . || cannot_run "dpkg failed to extract the package"; done
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check sherlock==0.4.1 redis==8.2.1 || cannot_run "failed to install sherlock 0.4.1 from PyPI"
LD_LIBRARY_PATH=$(echo usr/lib/*-linux-gnu) usr/bin/redis-server --port 0 --unixsocket redis --save '' >log 2>&1 &
server=$!
for _ in $(seq 300); do [ -S redis ] && break; sleep 0.1; done

cat >locks.py <<'PYTHON'
"""Print whether a second client acquires a held lock, with a 60 s expiry and with no expiry."""
from redis import Redis
from sherlock import RedisLock

client = Redis(unix_socket_path="redis")
for name, expire in ("minute", 60), ("ever", None):
    first, second = (RedisLock(name, client=client, expire=expire) for _ in range(2))
    assert first.acquire(blocking=False)
    print(second.acquire(blocking=False))
PYTHON
seen=$(timeout 60 env/bin/python locks.py 2>>log | paste -sd ' ') || cannot_run "$(tail -1 log)"
echo "sherlock 0.4.1, a second client acquires a held lock (expire=60, expire=None): $seen"
[ "$seen" = "False True" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: every client acquires a lock with expire=None"
