#!/usr/bin/env bash
# Software: aiozk 0.32.0
# Expected: Barrier blocks all waiters until it is lifted, and a DoubleBarrier for 2 members does not let one member
#   enter alone.
# Observed: Both can fail to block. If /jobs does not exist, Barrier("/jobs/start").create() creates nothing and raises
#   nothing, and wait() then returns immediately. If the members of a DoubleBarrier enter it and are killed before they
#   leave, the node that marks it as open outlives them.
# Impact: The Barrier blocks no waiter, and the DoubleBarrier admits every later client.
# Workaround: Call client.ensure_path("/jobs") first. Use a new DoubleBarrier path for each run, for example one that
#   contains the run number.
set -euo pipefail
workdir=$(mktemp -d); server=
trap '[ -z "$server" ] || kill $server 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check aiozk==0.32.0 || cannot_run "failed to install aiozk 0.32.0 from PyPI"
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

for _ in $(seq 600); do (: <>/dev/tcp/127.0.0.1/$port) 2>/dev/null && break; sleep 0.1; done

cat >barriers.py <<'PYTHON'
"""Print whether a client passes: Barrier without and with a parent; DoubleBarrier for 2 alone, before and after a crash."""
import asyncio
import sys
from aiozk import ZKClient, exc


async def passes(waiting):
    try:
        await waiting
    except exc.TimeoutError:
        return False
    return True


async def client():
    started = ZKClient(f"127.0.0.1:{sys.argv[1]}")
    await started.start()
    return started


async def main():
    one, two = await client(), await client()
    seen = []
    for path in "/jobs/start", "/start":
        barrier = one.recipes.Barrier(path)
        await barrier.create()
        seen.append(await passes(barrier.wait(timeout=3)))
    seen.append(await passes(one.recipes.DoubleBarrier("/run", 2).enter(timeout=3)))
    await asyncio.gather(*(each.recipes.DoubleBarrier("/run", 2).enter() for each in (one, two)))
    await one.close()  # without leave(), as when both are killed
    await two.close()
    one = await client()
    seen.append(await passes(one.recipes.DoubleBarrier("/run", 2).enter(timeout=3)))
    await one.close()
    print(*seen)


asyncio.run(main())
PYTHON
seen=$(timeout 100 env/bin/python barriers.py $port 2>>log) || cannot_run "$(tail -1 log)"
echo "aiozk 0.32.0, client passes (Barrier without parent, with parent; DoubleBarrier for 2 alone, alone after 2 members were killed): $seen"
[ "$seen" = "True False False True" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the barriers do not block"
