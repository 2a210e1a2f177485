#!/usr/bin/env bash
# Software: jetcd 0.8.7, etcd 3.4.23
# Expected: A watch without a start revision delivers only future events, even if the connection breaks and jetcd
#   resumes the watch.
# Observed: After an etcd restart, the watch delivers the last write before its creation as a new event. Until its first
#   event, a watch resumes from the revision that was current at its creation, inclusive.
# Impact: Whenever a member restarts during an idle period, every watcher processes an old order again.
# Workaround: Set withRevision(1 + the header revision of the preceding read or write). jetcd keeps that revision when
#   it resumes the watch.
set -euo pipefail
workdir=$(mktemp -d); pids=
trap '[ -z "$pids" ] || kill $pids 2>/dev/null; wait 2>/dev/null; rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
apt-get download 'etcd-server=3.4.23*' >log 2>&1 || cannot_run "failed to install etcd 3.4.23 from Debian: $(tail -1 log)"
dpkg -x etcd-server_*.deb . || cannot_run "dpkg failed to extract the package"
cat >pom.xml <<'XML'
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>findings</groupId><artifactId>watch</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>io.etcd</groupId><artifactId>jetcd-core</artifactId><version>0.8.7</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B -Dmaven.repo.local="$workdir/repository" dependency:copy-dependencies -DoutputDirectory=jars >log 2>&1 ||
  cannot_run "failed to install jetcd 0.8.7 from Maven: $(tail -1 log)"
port=$((20000 + RANDOM % 10000)); url=http://127.0.0.1:$port; peer=http://127.0.0.1:$((port + 1))
start() {
  usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls $peer \
    --initial-advertise-peer-urls $peer --initial-cluster default=$peer >>log 2>&1 &
  server=$! pids="$! $pids"
  for _ in $(seq 300); do curl -sf $url/health >/dev/null && return; sleep 0.1; done
  cannot_run "etcd did not respond: $(tail -1 log)"
}
start

cat >Orders.java <<'JAVA'
import static java.nio.charset.StandardCharsets.UTF_8;
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.options.WatchOption;

/** Puts the order "sell", then prints the events of two watches: one without a start revision, and one from the next revision. */
class Orders {
    public static void main(String[] arguments) throws Exception {
        var client = Client.builder().endpoints(arguments[0]).build();
        var key = ByteSequence.from("order", UTF_8);
        var written = client.getKVClient().put(key, ByteSequence.from("sell", UTF_8)).get().getHeader().getRevision();
        for (long revision : new long[] {0, written + 1}) {
            var option = WatchOption.builder().withRevision(revision).withCreateNotify(true).build();
            client.getWatchClient().watch(key, option, Watch.listener(response -> {
                if (response.getEvents().isEmpty()) System.out.println(revision + " begins");
                for (var event : response.getEvents()) System.out.println(revision + " " + event.getKeyValue().getValue());
            }));
        }
        Thread.sleep(600_000);  // all other threads end with this one
    }
}
JAVA
java -cp 'jars/*' Orders.java $url >orders 2>>log &
pids="$! $pids"
wait_for() { for _ in $(seq 600); do [ "$(grep -c " $1" orders)" -lt 2 ] || return 0; sleep 0.1; done; cannot_run "timed out waiting for '$1': $(tail -1 log)"; }
wait_for begins
kill $server; wait $server || true
start
curl -sf $url/v3/kv/put -d "{\"key\": \"$(printf order | base64)\", \"value\": \"$(printf buy | base64)\"}" >>log || cannot_run "put failed"
wait_for buy
received() { grep "^$1 [bs][ue][yl]" orders | cut -d' ' -f2 | paste -sd' '; }
now=$(received 0) next=$(received '[1-9][0-9]*')
echo "jetcd 0.8.7, 'sell' put before the watch, 'buy' after a restart; events without a start revision: $now; from the next revision: $next"
[ "$now, $next" = "sell buy, buy" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: a watch delivers an event from before its creation"
