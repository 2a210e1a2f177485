#!/usr/bin/env bash
# Software: persist-queue 1.1.0, the file-based Queue with default options
# Expected: Without autosave, a get() becomes permanent only at task_done(). An item whose worker dies before that is
#   delivered again after a restart.
# Observed: That holds only if nothing is added meanwhile. put() saves the whole state of the queue, including the read
#   position, which get() has already advanced.
# Impact: A process that both produces and consumes loses the job in progress when it is killed.
# Workaround: Use SQLiteAckQueue, which acknowledges each item.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check persist-queue==1.1.0 || exit 2

cat >worker.py <<'PYTHON'
"""Take a job, optionally add another one, and exit without task_done()."""
import sys
from persistqueue import Queue

jobs = Queue(sys.argv[1])
jobs.put("first")
assert jobs.get() == "first"
if sys.argv[1] == "with-put":
    jobs.put("second")
PYTHON
remaining() {
  env/bin/python worker.py "$1"
  env/bin/python -c "import persistqueue; q = persistqueue.Queue('$1'); print([q.get() for _ in range(q.qsize())])"
}
without=$(remaining without-put)
with=$(remaining with-put)
echo "persist-queue 1.1.0, jobs after a restart with 'first' unfinished: $without; after a put() meanwhile: $with"
[ "$without" = "['first']" ] && [ "$with" = "['second']" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: put() made an unfinished get() permanent"
