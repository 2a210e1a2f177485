#!/usr/bin/env bash
# Software: huey 3.5.4, SqliteHuey with fsync=True
# Expected: huey documents that a consumer that is killed loses the tasks that it is executing. Tasks that no worker has
#   started stay in the database.
# Observed: The scheduler deletes all due tasks from the schedule in one transaction, and then enqueues each in another.
#   If the process ends in between, the tasks are in neither table.
# Impact: One kill loses any number of tasks that never started, such as the whole backlog after downtime.
# Workaround: Stop the consumer gracefully, and keep your own record of the tasks that must run.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check huey==3.5.4 || exit 2

cat >tasks.py <<'PYTHON'
"""Count the tasks, or schedule 100 and run the scheduler. With "interrupted", exit before it enqueues the first."""
import os, sys, threading, time
from huey import SqliteHuey
from huey.consumer import Scheduler

def exit_before_enqueue(frame, event, argument):
    if event == "call" and frame.f_code.co_name == "enqueue":
        os._exit(0)

action, name = sys.argv[1:]
huey = SqliteHuey(filename=name, fsync=True)

@huey.task()
def job(number):
    pass

if action == "count":
    print(huey.scheduled_count() + huey.pending_count())
else:
    for number in range(100):
        huey.add_schedule(job.s(number, delay=0.1))
    assert huey.scheduled_count() == 100
    time.sleep(0.2)
    if name == "interrupted":
        sys.setprofile(exit_before_enqueue)
    Scheduler(huey, threading.Event(), interval=1, periodic=False).loop()
PYTHON
remaining() {
  env/bin/python tasks.py schedule "$1" && env/bin/python tasks.py count "$1"
}
complete=$(remaining complete)
interrupted=$(remaining interrupted)
echo "huey 3.5.4, tasks left of 100 after a complete step of the scheduler: $complete; after an interrupted one: $interrupted"
[ "$complete" = 100 ] && [ "$interrupted" = 0 ] || { echo "behavior changed"; exit 1; }
echo "reproduced: an interrupted scheduler lost all due tasks"
