"""Compare a member's metric names with those of etcd 3.7 after the same workload."""

from __future__ import annotations

import re
import urllib.request
from pathlib import Path

import pytest

from tercet.core import __version__

from tests.support.e2e.etcd_servers import cluster_of
from tests.support.e2e.processes import TIMEOUT, Cluster, wait_until
from tests.support.paths import DOCS

pytestmark = pytest.mark.needs("etcdctl")
REFERENCE = DOCS / "reference" / "etcd-differences.md"
#: Metrics that appear with their first sample, which depends on who leads and on whether a follower lags.
OCCASIONAL = re.compile(r"etcd_network_(peer_\w+_failures_total|snapshot_\w+)")


def scrape(directory: Path, program: str, size: int) -> str:
    """Run a mixed workload, stop one member if there are several, and return the first one's metrics."""
    cluster = Cluster(directory, size, flags=("--snapshot-count", "50", "--metrics=extensive"))
    for member in cluster.members:
        member.program = cluster_of(program, directory).members[0].program
    with cluster:
        first = cluster.members[0]

        def page() -> str:
            with urllib.request.urlopen(f"http://{first.endpoint}/metrics", timeout=TIMEOUT) as response:
                return str(response.read().decode())

        cluster.etcdctl("put", "a", "1")
        cluster.etcdctl("get", "a")
        cluster.etcdctl("txn", stdin='mod("a") > "0"\n\nput b 2\nput c 3\n\n\n\n')
        lease = cluster.etcdctl("lease", "grant", "100").split()[1]
        cluster.etcdctl("lease", "keep-alive", "--once", lease)
        cluster.etcdctl("compaction", "2")
        cluster.etcdctl("endpoint", "hashkv")
        cluster.etcdctl("defrag")
        assert first.http("/v3/kv/deleterange", {"key": "eA=="})
        # The metric of alarms appears with the first one. No member has this ID.
        assert first.http(
            "/v3/maintenance/alarm", {"action": "ACTIVATE", "memberID": 255, "alarm": "NOSPACE"}
        )
        if size > 1:
            cluster.members[-1].stop()
            wait_until("a lost peer is counted", lambda: "\netcd_network_disconnected_peers_total{" in page())
        return page()


def kinds_of(text: str) -> dict[str, str]:
    return dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE))


def labels_of(text: str) -> dict[str, set[str]]:
    """Return the label names of each time series, by metric name."""
    found: dict[str, set[str]] = {}
    for name, labels in re.findall(r"^([a-zA-Z_:]+)(?:\{(.*)\})? ", text, re.MULTILINE):
        found.setdefault(name, set()).update(re.findall(r'([a-zA-Z_]+)="', labels))
    return found


@pytest.mark.needs("etcd37")
def test_every_etcd_metric_is_exported_or_documented_as_missing(tmp_path: Path) -> None:
    real, ours = scrape(tmp_path / "real", "etcd37", 3), scrape(tmp_path / "ours", "tercet", 3)
    section = REFERENCE.read_text().partition("### Missing metrics")[2].partition("\n## ")[0]
    listed = set(re.findall(r"`(\w+)`", section))
    theirs, here = kinds_of(real), kinds_of(ours)
    assert {name for name in theirs.keys() - here.keys() if not OCCASIONAL.fullmatch(name)} == listed
    assert not listed & set(here)
    assert {name: kind for name, kind in here.items() if theirs.get(name, kind) != kind} == {}
    their_labels, our_labels = labels_of(real), labels_of(ours)
    differ = {
        name: (their_labels[name], found) for name, found in our_labels.items()
        if name in their_labels and their_labels[name] != found
    }  # fmt: skip
    assert differ == {}


@pytest.mark.costly
def test_metric_values_reflect_the_workload(tmp_path: Path) -> None:
    """Check values, because matching names do not prove that the metrics are updated."""
    text = scrape(tmp_path, "tercet", 1)
    values = {
        line.rpartition(" ")[0]: float(line.rpartition(" ")[2])
        for line in text.splitlines() if line and not line.startswith("#")
    }  # fmt: skip
    kv = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
    assert values[f"grpc_server_msg_received_total{{{kv}}}"] == 1
    assert values[f"grpc_server_msg_sent_total{{{kv}}}"] == 1
    assert values[f'grpc_server_handled_total{{grpc_code="OK",{kv}}}'] == 1
    assert values["etcd_debugging_lease_ttl_total_count"] == 1
    assert values["etcd_debugging_lease_ttl_total_sum"] == 100
    assert values["etcd_debugging_auth_revision"] == 1
    assert values['etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="ff"}'] == 1
    assert values["etcd_mvcc_hash_rev_duration_seconds_count"] == 1
    assert values["etcd_disk_backend_defrag_duration_seconds_count"] == 1
    assert values["etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count"] == 1
    assert values["etcd_mvcc_db_open_read_transactions"] >= 1
    assert values[f"grpc_server_handling_seconds_count{{{kv}}}"] == 1
    took = values['etcd_server_request_duration_seconds_sum{success="true",type="Put"}']
    assert took == values[f"grpc_server_handling_seconds_sum{{{kv}}}"]
    assert took > values['etcd_server_apply_duration_seconds_sum{op="Put",success="true",version="v3"}'] > 0
    assert values['etcd_server_range_duration_seconds_sum{success="true"}'] > 0
    assert values['etcd_server_request_duration_seconds_count{success="true",type="DeleteRange"}'] == 1
    written, synced = (values[f"etcd_disk_wal_{step}_duration_seconds_sum"] for step in ("write", "fsync"))
    assert 0 < written < synced
    assert values["etcd_debugging_mvcc_total_put_size_in_bytes"] == len("a1b2c3")
    assert values["etcd_debugging_mvcc_db_compaction_last"] > 1e9
    assert values[f'tercet_version{{version="{__version__}"}}'] == 1
    assert values["go_goroutines"] > 10
    assert values["go_memstats_alloc_bytes"] > 1 << 20
    assert sum(v for k, v in values.items() if k.startswith("etcd_server_client_requests_total{")) >= 6
