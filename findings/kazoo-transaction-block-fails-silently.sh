#!/usr/bin/env bash
# Software: kazoo 2.11.0
# Expected: A transaction whose check fails raises an exception at the end of its `with` block, consistent with other
#   kazoo calls and with database libraries.
# Observed: Nothing is raised and nothing is written. commit() returns the errors in a list, the context manager
#   discards that list, and the transaction keeps no copy.
# Impact: A conditional update that lost to a concurrent write appears to have succeeded.
# Workaround: Instead of `with`, call commit() and check its result for exceptions. The cause is the first one that is
#   not a RolledBackError or RuntimeInconsistency.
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

cat >spend.py <<'PYTHON'
import sys
from kazoo.client import KazooClient

client = KazooClient(f"127.0.0.1:{sys.argv[1]}")
client.start(timeout=60)
client.create("/budget", b"100")
client.create("/spent", b"0")
version = client.get("/budget")[1].version
client.set("/budget", b"0")  # simulate a concurrent write


def spend(transaction):
    transaction.check("/budget", version)
    transaction.set_data("/spent", b"100")


raised = None
try:
    with client.transaction() as transaction:
        spend(transaction)
except Exception as error:
    raised = error
transaction = client.transaction()
spend(transaction)
returned = transaction.commit()
print(f"{raised}, {client.get('/spent')[0].decode()}, {type(returned[0]).__name__}")
client.stop()
PYTHON
seen=$(timeout 100 env/bin/python spend.py $port 2>>log) || cannot_run "$(tail -1 log)"
echo "kazoo 2.11.0, transaction with a failing check (exception from the block, stored value, result of an explicit commit()): $seen"
[ "$seen" = "None, 0, BadVersionError" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a failed transaction is indistinguishable from a successful one"
