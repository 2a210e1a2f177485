#!/usr/bin/env bash
# Software: RheaKV 1.3.15.bugfix (the key-value store of SOFAJRaft)
# Expected: Lock holders, the last fencing token and sequence positions ("globally unique", according to the
#   documentation) survive a restart.
# Observed: They survive only until the first snapshot, which is taken after 1 hour. With more than one region, a
#   snapshot has 4 files (keys, sequences, locks and tokens), and loading stops at the first empty one. Key values are
#   all preserved. A single region is not affected.
# Impact: After a restart from the snapshot, RheaKV grants a held lock to another client and restarts fencing tokens at
#   1 and sequences at 0, so new orders reuse old numbers.
# Workaround: In each region, keep a key and a sequence, so that no file before the lock file is empty, and a lock that
#   is never released.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
cat >pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>findings</groupId><artifactId>snapshots</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>com.alipay.sofa</groupId><artifactId>jraft-rheakv-core</artifactId><version>1.3.15.bugfix</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B -Dmaven.repo.local="$workdir/repository" dependency:copy-dependencies -DoutputDirectory=jars >log 2>&1 ||
  cannot_run "failed to install RheaKV 1.3.15.bugfix from Maven: $(tail -1 log)"
cat >Restart.java <<'JAVA'
import com.alipay.sofa.jraft.rhea.client.DefaultRheaKVStore;
import com.alipay.sofa.jraft.rhea.options.RegionEngineOptions;
import com.alipay.sofa.jraft.rhea.options.configured.PlacementDriverOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.RheaKVStoreOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.RocksDBOptionsConfigured;
import com.alipay.sofa.jraft.rhea.options.configured.StoreEngineOptionsConfigured;
import com.alipay.sofa.jraft.rhea.storage.StorageType;
import com.alipay.sofa.jraft.util.Endpoint;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** Prints the initial state, tries the lock without releasing it, and reserves 10 sequence numbers. With "snapshot", ends with a snapshot. */
class Restart {
    static RegionEngineOptions region(long number, String from, String to) {
        var region = new RegionEngineOptions();
        region.setRegionId(number);
        region.setStartKey(from);
        region.setEndKey(to);
        return region;
    }

    public static void main(String[] arguments) throws Exception {
        var address = new Endpoint("127.0.0.1", Integer.parseInt(arguments[0]));
        var engine = StoreEngineOptionsConfigured.newConfigured().withServerAddress(address).withRaftDataPath("data")
            .withRegionEngineOptionsList(List.of(region(1, null, "m"), region(2, "m", null)))
            .withStorageType(StorageType.RocksDB)
            .withRocksDBOptions(RocksDBOptionsConfigured.newConfigured().withDbPath("database").config());
        var store = new DefaultRheaKVStore();
        store.init(RheaKVStoreOptionsConfigured.newConfigured().withInitialServerList(address.toString())
            .withStoreEngineOptions(engine.config())
            .withPlacementDriverOptions(PlacementDriverOptionsConfigured.newConfigured().withFake(true).config()).config());
        for (var region : store.getStoreEngine().getAllRegionEngines()) {
            while (!region.isLeader()) Thread.sleep(50);
        }
        var lock = store.getDistributedLock("book", 1, TimeUnit.HOURS);
        var account = store.bPutIfAbsent("account", new byte[1]) == null ? "empty" : "kept";
        System.out.println(account + " " + lock.tryLock() + " " + lock.getFencingToken() + " "
            + store.bGetSequence("orders", 10).getStartValue());
        if (arguments[1].equals("snapshot")) {
            for (var region : store.getStoreEngine().getAllRegionEngines()) {
                var done = new CompletableFuture<Boolean>();
                region.getNode().snapshot(status -> done.complete(status.isOk()));
                if (!done.get()) throw new IllegalStateException("no snapshot");
            }
        }
        store.shutdown();
        System.exit(0);
    }
}
JAVA
port=$((20000 + RANDOM % 10000))
for end in plain snapshot plain; do
  timeout 60 java -cp 'jars/*' Restart.java $port $end 2>log | tail -1 >>output || cannot_run "$(grep -m 1 Exception log || tail -1 log)"
done
seen=$(paste -sd, output)
echo "RheaKV 1.3.15.bugfix, keys, lock acquired, fencing token, next sequence number (first start, restart, restart from a snapshot): $seen"
[ "$seen" = "empty true 1 0,kept false 0 10,kept true 1 0" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a held lock is granted again, and sequence numbers are reissued"
