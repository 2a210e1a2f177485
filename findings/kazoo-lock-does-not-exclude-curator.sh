#!/usr/bin/env bash
# Software: kazoo 2.11.0, Curator 5.9.0
# Expected: kazoo's Lock and Curator's InterProcessMutex exclude each other on the same ZooKeeper path once kazoo is
#   given Curator's node name pattern in extra_lock_patterns ("for cross-implementation compatibility").
# Observed: Exclusion works in one direction only. Curator sorts nodes by the text after "lock-". kazoo's names lack
#   that marker, so their leading hexadecimal characters are compared with Curator's sequence number, which starts with
#   zeros and sorts first.
# Impact: Curator acquires a lock that kazoo holds. The obvious first test, in which kazoo waits for Curator, passes.
# Workaround: Give the mutex a driver that sorts all names by their last 10 digits, as `Locks.java` below does when run
#   with "numbers".
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check kazoo==2.11.0 || cannot_run "failed to install kazoo 2.11.0 from PyPI"
cat >pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>findings</groupId><artifactId>locks</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.curator</groupId><artifactId>curator-recipes</artifactId><version>5.9.0</version></dependency>
    <dependency><groupId>org.apache.curator</groupId><artifactId>curator-test</artifactId><version>5.9.0</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B -Dmaven.repo.local="$workdir/repository" dependency:copy-dependencies -DoutputDirectory=jars >log 2>&1 ||
  cannot_run "failed to install Curator 5.9.0 from Maven: $(tail -1 log)"
cat >Locks.java <<'JAVA'
import java.util.Scanner;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.StandardLockInternalsDriver;
import org.apache.curator.retry.RetryOneTime;
import org.apache.curator.test.TestingServer;

/** Starts ZooKeeper and prints its address, then acquires or releases one mutex for each input line. */
class Locks {
    static class ByNumber extends StandardLockInternalsDriver {
        @Override
        public String fixForSorting(String name, String lockName) {
            return name.substring(name.length() - 10);
        }
    }

    public static void main(String[] arguments) throws Exception {
        try (var server = new TestingServer();
             var client = CuratorFrameworkFactory.newClient(server.getConnectString(), new RetryOneTime(100))) {
            client.start();
            var driver = arguments.length > 0 ? new ByNumber() : new StandardLockInternalsDriver();
            var mutex = new InterProcessMutex(client, "/report", driver);
            System.out.println(server.getConnectString());
            for (var lines = new Scanner(System.in); lines.hasNextLine(); lines.nextLine()) {
                if (mutex.isAcquiredInThisProcess()) mutex.release();
                else mutex.acquire(3, TimeUnit.SECONDS);
                System.out.println(mutex.isAcquiredInThisProcess());
            }
        }
    }
}
JAVA
cat >locks.py <<'PYTHON'
"""Print whether each client acquires the lock while the other holds it: first kazoo, then Curator."""
import subprocess
import sys
from kazoo.client import KazooClient
from kazoo.exceptions import LockTimeout

command = ["java", "-cp", "jars/*", "Locks.java", *sys.argv[1:]]
with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as java:
    def curator():
        print(file=java.stdin, flush=True)
        return java.stdout.readline().strip() == "true"

    def kazoo():
        try:
            return lock.acquire(timeout=3)
        except LockTimeout:
            return False

    client = KazooClient(java.stdout.readline().strip())
    client.start()
    lock = client.Lock("/report", extra_lock_patterns=["-lock-"])
    assert curator()
    second = [kazoo()]
    assert not curator() and kazoo()
    second.append(curator())
    client.stop()
    java.stdin.close()
print(*second)
PYTHON
plain=$(timeout 100 env/bin/python locks.py 2>>log) && numbers=$(timeout 100 env/bin/python locks.py numbers 2>>log) || cannot_run "$(tail -1 log)"
echo "kazoo 2.11.0 acquires a lock held by Curator 5.9.0, and vice versa: $plain; with Curator sorting by number: $numbers"
[ "$plain, $numbers" = "False True, False False" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: Curator acquires a lock that kazoo holds"
