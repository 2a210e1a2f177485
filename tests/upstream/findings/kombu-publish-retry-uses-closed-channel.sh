#!/usr/bin/env bash
# Software: Celery 5.7.0, kombu 5.7.0, redis-py 8.2.1, Redis 7.0.15
# Expected: With a retry policy, a task is sent when the broker is back, or the call raises kombu's OperationalError.
# Observed: That holds only for a queue that the connection has declared before. For another one, kombu reconnects while it
#   declares the queue, and then publishes on the channel that it has closed. The call raises AttributeError, although
#   the broker is available again and retries remain.
# Impact: A handler for OperationalError misses the error. In Task.retry, Celery then rejects the task without requeuing it.
# Workaround: Send the task again after any exception.
set -euo pipefail
workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download 'redis-server=5:7.0.15*' 'redis-tools=5:7.0.15*' liblzf1 libjemalloc2 >log 2>&1 || { tail -1 log; exit 2; }
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check celery==5.7.0 kombu==5.7.0 redis==8.2.1 packaging==26.4 || exit 2

LD_LIBRARY_PATH=$(echo usr/lib/*-linux-gnu) env/bin/python - $((20000 + RANDOM % 10000)) <<'PYTHON'
"""Stop Redis before a task is sent, and start it again when kombu reports the first error."""
import subprocess, sys
from celery import Celery

port = sys.argv[1]
server = None

def start_redis(*_):
    global server
    if server is None:
        server = subprocess.Popen(["usr/bin/redis-server", "--port", port, "--save", ""], stdout=subprocess.DEVNULL)

def stop_redis():
    global server
    if server is not None:
        server.terminate()
        server.wait()
        server = None

def send(queue):
    policy = {"max_retries": 100, "interval_start": 0.2, "errback": start_redis}
    try:
        app.send_task("resize", queue=queue, retry_policy=policy)
    except Exception as error:
        return type(error).__name__
    return "sent"

app = Celery(broker=f"redis://127.0.0.1:{port}")
try:
    first = send("known")
    stop_redis()
    to_known_queue = send("known")
    stop_redis()
    to_new_queue = send("new")
    repeated = send("new")
finally:
    stop_redis()
print(f"kombu 5.7.0, Redis restarts during the call: known queue: {to_known_queue}, new queue: {to_new_queue}, repeated: {repeated}")
if (first, to_known_queue, to_new_queue, repeated) != ("sent", "sent", "AttributeError", "sent"):
    sys.exit("behavior changed")
print("reproduced: after a reconnection, the first task for a queue raises AttributeError")
PYTHON
