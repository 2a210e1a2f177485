#!/usr/bin/env bash
# Software: kazoo 2.11.0
# Expected: Queue returns the entry with the highest priority first, so put(value, priority=1) goes to the front.
# Observed: The entry waits until the consumer has drained its cached listing. A consumer lists and sorts the queue
#   once, and lists it again only when the listing is exhausted or another consumer has taken an entry first.
# Impact: With 1,000 jobs waiting, the urgent job runs after all of them. A test that enqueues everything before the
#   first get sees the correct order.
# Workaround: Use LockingQueue (get, then consume), which checks the queue every time, or create a new Queue object for
#   each get.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check kazoo==2.11.0 || cannot_run "failed to install kazoo 2.11.0 from PyPI"
cat >pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>findings</groupId><artifactId>server</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.curator</groupId><artifactId>curator-test</artifactId><version>5.9.0</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B -Dmaven.repo.local="$workdir/repository" dependency:copy-dependencies -DoutputDirectory=jars >log 2>&1 ||
  cannot_run "failed to install ZooKeeper from Maven: $(tail -1 log)"
port=$((20000 + RANDOM % 10000))
java -Dzookeeper.admin.enableServer=false -cp 'jars/*' org.apache.zookeeper.server.ZooKeeperServerMain $port data >log 2>&1 &
server=$!

cat >queues.py <<'PYTHON'
import sys
from kazoo.client import KazooClient

client = KazooClient(f"127.0.0.1:{sys.argv[1]}")
client.start(timeout=60)


def order(queue, take):
    """Return the dequeue order when an urgent entry is added after the first get."""
    for number in b"1", b"2", b"3":
        queue.put(number)
    taken = [take()]
    queue.put(b"urgent", priority=1)
    return " ".join(each.decode() for each in taken + [take() for _ in range(3)])


def take_locked():
    value = locking.get()
    locking.consume()
    return value


plain, locking = client.Queue("/plain"), client.LockingQueue("/locking")
print(f"{order(plain, plain.get)}; {order(locking, take_locked)}")
client.stop()
PYTHON
seen=$(timeout 100 env/bin/python queues.py $port 2>>log) || cannot_run "$(tail -1 log)"
echo "kazoo 2.11.0, urgent entry added after the first get; dequeue order (Queue; LockingQueue): $seen"
[ "$seen" = "1 2 3 urgent; 1 urgent 2 3" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the high-priority entry is returned last"
