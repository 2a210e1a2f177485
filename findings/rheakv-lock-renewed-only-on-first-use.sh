#!/usr/bin/env bash
# Software: RheaKV 1.3.15.bugfix (the key-value store of SOFAJRaft)
# Expected: A lock with a watchdog is held until unlock(): the watchdog "will auto keep lease".
# Observed: The lease is renewed only the first time the lock object is acquired. unlock() cancels the renewal task but
#   keeps the reference, so the next tryLock() finds a task and does not start a new one. Nothing is logged, and
#   tryLock() still returns true.
# Impact: When the lease expires, a second client also acquires the lock.
# Workaround: Get a new lock from getDistributedLock(...) each time, which is cheap.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
cat >pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>findings</groupId><artifactId>locks</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>com.alipay.sofa</groupId><artifactId>jraft-rheakv-core</artifactId><version>1.3.15.bugfix</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B -Dmaven.repo.local="$workdir/repository" dependency:copy-dependencies -DoutputDirectory=jars >log 2>&1 ||
  cannot_run "failed to install RheaKV 1.3.15.bugfix from Maven: $(tail -1 log)"
cat >Locks.java <<'JAVA'
import static java.util.concurrent.TimeUnit.SECONDS;

import com.alipay.sofa.jraft.rhea.client.DefaultRheaKVStore;
import com.alipay.sofa.jraft.rhea.options.configured.MemoryDBOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.PlacementDriverOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.RheaKVStoreOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.StoreEngineOptionsConfigured;
import com.alipay.sofa.jraft.rhea.storage.StorageType;
import com.alipay.sofa.jraft.util.Endpoint;
import java.util.ArrayList;
import java.util.concurrent.Executors;

/** Twice, holds the lock for longer than its 12 s lease and then tries to acquire it through another lock object. */
class Locks {
    public static void main(String[] arguments) throws Exception {
        var address = new Endpoint("127.0.0.1", Integer.parseInt(arguments[0]));
        var engine = StoreEngineOptionsConfigured.newConfigured().withServerAddress(address).withRaftDataPath("data")
            .withStorageType(StorageType.Memory).withMemoryDBOptions(MemoryDBOptionsConfigured.newConfigured().config());
        var store = new DefaultRheaKVStore();
        store.init(RheaKVStoreOptionsConfigured.newConfigured().withInitialServerList(address.toString())
            .withStoreEngineOptions(engine.config())
            .withPlacementDriverOptions(PlacementDriverOptionsConfigured.newConfigured().withFake(true).config()).config());
        var watchdog = Executors.newSingleThreadScheduledExecutor();
        var one = store.getDistributedLock("report", 12, SECONDS, watchdog);
        var seen = new ArrayList<Boolean>();
        while (seen.size() < 2) {
            if (!one.tryLock(30, SECONDS)) throw new IllegalStateException("the lock is not free");
            SECONDS.sleep(16);
            seen.add(store.getDistributedLock("report", 12, SECONDS, watchdog).tryLock());
            if (seen.size() < 2) one.unlock();
        }
        System.out.println(seen);
        System.exit(0);
    }
}
JAVA
seen=$(timeout 100 java -cp 'jars/*' Locks.java $((20000 + RANDOM % 10000)) 2>log | tail -1) || cannot_run "$(grep -m 1 Exception log || tail -1 log)"
echo "RheaKV 1.3.15.bugfix, a second client acquires a held lock that has a watchdog (first use, second use): $seen"
[ "$seen" = "[false, true]" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: the lock is renewed only on its first acquisition"
