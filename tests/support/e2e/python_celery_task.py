"""Run a Celery worker and tasks over kombu's ``etcd://`` transport. Arguments: HOST PORT."""

import subprocess
import sys
import threading

import celery
from celery.contrib.testing.worker import start_worker

host, port = sys.argv[1], int(sys.argv[2])
app = celery.Celery("sums", broker=f"etcd://{host}:{port}/")
app.conf.update(
    broker_connection_retry_on_startup=False,
    task_ignore_result=True,
    broker_transport_options={"polling_interval": 0.1},
)
results = {}
all_done = threading.Event()


@app.task(name="add")
def add(left, right):
    results[left] = left + right
    if len(results) == 5:
        all_done.set()


def produce():
    for number in range(5):
        add.delay(number, 100)


def work():
    with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=30):
        # kombu identifies the owner of a queue's lock by its process ID. A producer in this process would
        # share the worker's lock, and fail when the worker releases it, also with etcd:
        # tests/upstream/findings/kombu-etcd-threads-share-lock.sh
        subprocess.run([sys.executable, *sys.argv, "produce"], check=True, timeout=120)
        done = all_done.wait(60)
    if not done or results != {number: number + 100 for number in range(5)}:
        raise SystemExit(f"celery: {results}")
    print("ok all")


if sys.argv[3:] == ["produce"]:
    produce()
else:
    work()
