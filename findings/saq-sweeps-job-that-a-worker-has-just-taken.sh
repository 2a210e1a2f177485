#!/usr/bin/env bash
# Software: saq 0.26.4 with redis-py 7.4.1, Redis 7.0.15
# Expected: The sweeper aborts only jobs that are stuck, such as those whose worker has died or whose timeout has passed.
# Observed: A worker moves a job to the list of active jobs, and sets its status to "active" two round trips later. A sweep
#   in between aborts the job with the error "swept". Each worker sweeps when it starts, which is also when it takes its
#   first job, so a single worker can abort a job that was waiting for it.
# Impact: A healthy job is aborted. That happened at 1 of 6 starts of an ordinary worker with one waiting job.
# Workaround: None is known. Treat the error "swept" as an unknown outcome.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download 'redis-server=5:7.0.15*' 'redis-tools=5:7.0.15*' liblzf1 libjemalloc2 >log 2>&1 || { tail -1 log; exit 2; }
for package in *.deb; do dpkg -x "$package" .; done
LD_LIBRARY_PATH=$(echo usr/lib/*-linux-gnu) usr/bin/redis-server --port 0 --unixsocket redis.sock --save '' >log 2>&1 &
server=$!
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check saq==0.26.4 redis==7.4.1 typing_extensions || exit 2

cat >sweep.py <<'PYTHON'
"""Make the first call of a worker and that of its sweeper, in the order in which they can occur."""
import asyncio
import redis.asyncio
from saq.queue.redis import RedisQueue

async def main():
    queue = RedisQueue(redis.asyncio.Redis(unix_socket_path="redis.sock"))
    await queue.enqueue("send_receipt", timeout=3600)
    job = await queue.dequeue()
    swept = await queue.sweep(abort=0.1)
    await job.refresh()
    print(len(swept), job.error)
    await queue.disconnect()

asyncio.run(main())
PYTHON
result=$(env/bin/python sweep.py)
echo "saq 0.26.4, number of swept jobs and the error of a job that was dequeued a moment ago: $result"
[ "$result" = "1 swept" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the sweeper aborted a job that was not stuck"
