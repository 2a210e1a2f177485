#!/usr/bin/env bash
# Software: RheaKV 1.3.15.bugfix (the key-value store of SOFAJRaft)
# Expected: A deleted key is gone from every member, including one that was down during the deletion and later received
#   a snapshot.
# Observed: That member still has the key. At startup it loads its own old snapshot, then installs the leader's without
#   clearing the store, so keys missing from the new snapshot survive. This affects in-memory storage, and RocksDB with
#   more than one region.
# Impact: The replicas diverge. When that member becomes the leader, all clients see the deleted key.
# Workaround: If a member was down for longer than one or two snapshot intervals (1 hour each), start it with empty
#   directories so that it receives the full state.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
cat >pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>findings</groupId><artifactId>deletions</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>com.alipay.sofa</groupId><artifactId>jraft-rheakv-core</artifactId><version>1.3.15.bugfix</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B -Dmaven.repo.local="$workdir/repository" dependency:copy-dependencies -DoutputDirectory=jars >log 2>&1 ||
  cannot_run "failed to install RheaKV 1.3.15.bugfix from Maven: $(tail -1 log)"
cat >Deletions.java <<'JAVA'
import com.alipay.sofa.jraft.rhea.RegionEngine;
import com.alipay.sofa.jraft.rhea.client.DefaultRheaKVStore;
import com.alipay.sofa.jraft.rhea.options.configured.MemoryDBOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.PlacementDriverOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.RheaKVStoreOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.StoreEngineOptionsConfigured;
import com.alipay.sofa.jraft.rhea.storage.StorageType;
import com.alipay.sofa.jraft.util.Endpoint;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** Runs 3 members. The third is down while a key is deleted, and later becomes the leader. */
class Deletions {
    static Endpoint[] addresses = new Endpoint[3];

    static DefaultRheaKVStore start(int member) {
        var engine = StoreEngineOptionsConfigured.newConfigured().withServerAddress(addresses[member]).withRaftDataPath("data" + member)
            .withStorageType(StorageType.Memory).withMemoryDBOptions(MemoryDBOptionsConfigured.newConfigured().config());
        var store = new DefaultRheaKVStore();
        store.init(RheaKVStoreOptionsConfigured.newConfigured()
            .withInitialServerList(addresses[0] + "," + addresses[1] + "," + addresses[2]).withFutureTimeoutMillis(60000)
            .withStoreEngineOptions(engine.config())
            .withPlacementDriverOptions(PlacementDriverOptionsConfigured.newConfigured().withFake(true).config()).config());
        return store;
    }

    static RegionEngine region(DefaultRheaKVStore store) {
        return store.getStoreEngine().getAllRegionEngines().get(0);
    }

    static RegionEngine leader(DefaultRheaKVStore... stores) throws Exception {
        for (;; Thread.sleep(100)) {
            for (var store : stores) if (region(store).isLeader()) return region(store);
        }
    }

    static void snapshot(DefaultRheaKVStore... stores) throws Exception {
        for (var store : stores) {
            var done = new CompletableFuture<Boolean>();
            region(store).getNode().snapshot(status -> done.complete(status.isOk()));
            if (!done.get()) throw new IllegalStateException("no snapshot");
        }
    }

    public static void main(String[] arguments) throws Exception {
        for (int member = 0; member < 3; member++) {
            addresses[member] = new Endpoint("127.0.0.1", Integer.parseInt(arguments[0]) + member);
        }
        var first = start(0);
        var second = start(1);
        var third = start(2);
        leader(first, second, third);
        first.bPut("ann", new byte[1]);
        while (third.getStoreEngine().getRawKVStore().getApproximateKeysInRange(null, null) == 0) Thread.sleep(100);
        snapshot(first, second, third);
        third.shutdown();

        leader(first, second);
        first.bDelete("ann");
        for (var name : List.of("bob", "cid", "dan")) {
            first.bPut(name, new byte[1]);
            Thread.sleep(1000);
            snapshot(first, second);
        }
        System.out.println(first.bContainsKey("ann"));

        third = start(2);
        while (!region(third).isLeader()) {
            Thread.sleep(2000);
            leader(first, second, third).transferLeadershipTo(addresses[2]);
        }
        System.out.println(first.bContainsKey("dan") + " " + first.bContainsKey("ann"));
        System.exit(0);
    }
}
JAVA
seen=$(timeout 240 java -cp 'jars/*' Deletions.java $((20000 + RANDOM % 10000)) 2>log | tail -2 | paste -sd ' ') ||
  cannot_run "$(grep -m 1 Exception log || tail -1 log)"
echo "RheaKV 1.3.15.bugfix, key exists (deleted key after the delete; newest key and deleted key once the restarted member leads): $seen"
[ "$seen" = "false true true" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a deleted key reappears"
