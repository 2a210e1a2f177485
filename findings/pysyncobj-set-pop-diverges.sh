#!/usr/bin/env bash
# Software: PySyncObj 0.3.17
# Expected: A ReplSet is identical on all nodes: pop(), which removes "an arbitrary element", removes the same element
#   everywhere.
# Observed: Each node removes a different element. The log records the call rather than its result, and each node pops
#   the first element of its own set. That order depends on string hashes, which Python randomizes per process. Your own
#   replicated methods are also affected if they depend on set order. A test with numbers does not show this, because
#   their hashes are fixed.
# Impact: The replicas diverge permanently, with no error and with equal lengths. Two workers receive the same job, and
#   another job is never run.
# Workaround: Choose the element on one node and replicate the choice, jobs.remove(min(jobs.rawData())), or use
#   ReplQueue.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check pysyncobj==0.3.17 || exit 2

cat >node.py <<'PYTHON'
"""Run one of 3 nodes. Node 0 fills the set and pops a job. Each node prints the job missing from its replica and waits for the others."""
import os
import sys
import time
from pysyncobj import SyncObj
from pysyncobj.batteries import ReplCounter, ReplSet

number, *others = sys.argv[1:]
address = others.pop(int(number))
jobs, pops = ReplSet(), ReplCounter()
node = SyncObj(address, others, consumers=[jobs, pops])
node.waitReady()
all_jobs = {f"job {n}" for n in range(1000)}
if number == "0":
    jobs.update(all_jobs, sync=True)
    jobs.pop(sync=True)
    pops.inc(sync=True)
while not pops.get():
    time.sleep(0.05)
print(*all_jobs - jobs.rawData(), flush=True)
while not all(map(os.path.getsize, "012")):
    time.sleep(0.05)
node.destroy()
PYTHON
port=$((20000 + RANDOM % 10000))
touch 0 1 2
for number in 0 1 2; do
  timeout 60 env/bin/python node.py $number 127.0.0.1:{$port,$((port + 1)),$((port + 2))} >>$number 2>>log &
done
wait
[ -s 0 ] && [ -s 1 ] && [ -s 2 ] || { echo "cannot run: $(tail -1 log)" >&2; exit 2; }
echo "PySyncObj 0.3.17, job missing on each of 3 nodes after one pop from 1000 jobs: $(cat 0 1 2 | paste -sd,)"
[ "$(sort -u 0 1 2 | wc -l)" -gt 1 ] || { echo "behavior changed"; exit 1; }
echo "reproduced: one pop removed different elements on different nodes"
