#!/usr/bin/env bash
# Software: spinach 0.0.25 with redis-py 8.2.1, Redis 7.0.15
# Expected: A task with a positive max_retries has at-least-once delivery.
# Observed: A script moves a job from the queue to the running jobs of a worker. If the connection breaks before the reply,
#   the worker calls the script again, and goes on with the next job. Running jobs are enqueued again only if their worker
#   is dead, and this one keeps sending keepalives.
# Impact: One broken connection keeps a job from ever starting, and no error is reported for that job. A graceful stop
#   deregisters the worker, so that no other worker recovers the job afterward.
# Workaround: Keep your own record of the jobs that must run.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cd "$workdir"
apt-get download 'redis-server=5:7.0.15*' 'redis-tools=5:7.0.15*' liblzf1 libjemalloc2 >log 2>&1 || { tail -1 log; exit 2; }
for package in *.deb; do dpkg -x "$package" .; done
LD_LIBRARY_PATH=$(echo usr/lib/*-linux-gnu) usr/bin/redis-server --port 0 --unixsocket redis.sock --save '' >log 2>&1 &
server=$!
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check spinach==0.0.25 redis==8.2.1 || exit 2

cat >jobs.py <<'PYTHON'
"""Run two jobs through a relay that closes a connection instead of forwarding the reply with the first job."""
import select, socket, threading, time
from redis import Redis
from spinach import Engine, RedisBroker

has_lost_reply = threading.Event()
done = []

def relay(client):
    with client, socket.socket(socket.AF_UNIX) as server:
        server.connect("redis.sock")
        while True:
            source = select.select([client, server], [], [])[0][0]
            data = source.recv(65536)
            if not data:
                return
            if source is server and b"first.png" in data and not has_lost_reply.is_set():
                has_lost_reply.set()
                return
            (client if source is server else server).sendall(data)

def accept(listener):
    while True:
        threading.Thread(target=relay, args=[listener.accept()[0]], daemon=True).start()

def build(redis):
    broker = RedisBroker(redis)
    broker.broker_dead_threshold_seconds = 3  # instead of 30 minutes
    engine = Engine(broker)
    engine.task(lambda name: done.append(name), name="resize", max_retries=10)
    return engine

def work(engine, seconds):
    """Run a worker, and wake it each second with a job, so that it also looks for dead workers."""
    engine.start_workers(number=1, block=False)
    for _ in range(seconds):
        producer.schedule("resize", "later.png")
        time.sleep(1)
    engine.stop_workers()

listener = socket.create_server(("127.0.0.1", 0))
threading.Thread(target=accept, args=[listener], daemon=True).start()
direct = Redis(unix_socket_path="redis.sock")
producer = build(direct)
producer.schedule("resize", "first.png")
work(build(Redis(*listener.getsockname())), seconds=6)
work(build(direct), seconds=6)
running = sum(direct.hlen(key) for key in direct.keys("spinach/_running-jobs-on-broker-*"))
print(f"first job: {done.count('first.png')} runs; later jobs: {done.count('later.png')} runs; still marked as running: {running}")
PYTHON
result=$(env/bin/python jobs.py)
echo "spinach 0.0.25, $result"
[ "$result" = "first job: 0 runs; later jobs: 12 runs; still marked as running: 1" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a job with at-least-once delivery never ran"
