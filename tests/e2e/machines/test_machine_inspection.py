"""State machines on real members: inspection, metrics, backups (``docs/inspect.md``)."""

from __future__ import annotations

import json
import re
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.machine_commands import run
from tests.support.e2e.processes import TIMEOUT, Cluster
from tests.support.e2e.shop_commands import ctl, order
from tests.support.e2e.shop_machine import FLAGS, order_request
from tests.support.paths import DOCS

GUIDE = (DOCS / "inspect.md").read_text()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run a cluster in which only the first two members have the class."""
    running = Cluster(tmp_path_factory.mktemp("shop"), 3)
    for member in running.members[:2]:
        member.arguments += FLAGS
    with running:
        order(running.members[0], "ann", "tea", 2, 7200)
        order(running.members[0], "bob", "jam", 3, 3600)
        yield running


@pytest.mark.costly
def test_guide_commands_work_on_a_member_without_the_class(cluster: Cluster) -> None:
    examples = re.findall(r"^\$ tercetctl (.* shop.*)\n((?:[^$`].*\n)+)", GUIDE, re.MULTILINE)
    assert len(examples) == 5
    dates = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")
    for line, expected in examples:
        assert dates.sub("DATE", ctl(cluster, line)) == dates.sub("DATE", expected)
    assert ctl(cluster, "machine show shop total") == "5\n"
    assert ctl(cluster, "machine reset-time") == "OK\n"


@pytest.mark.costly
def test_tercetctl_pages_prints_json_and_explains_errors(cluster: Cluster) -> None:
    first = json.loads(ctl(cluster, "machine timers shop --limit 1 -w json"))
    assert first["timers"][0]["arguments"] == {"user": "bob", "number": 2}
    assert 3000 < first["timers"][0]["due"] - time.time() < 3610
    assert '"expire/ann"' in ctl(cluster, f"machine timers shop --after {first['next']}")
    assert ctl(cluster, "machine events shop --limit 1").endswith("Continue with --after 2\n")
    after = json.loads(ctl(cluster, "machine show shop orders --limit 1 -w json"))["next"]
    assert json.loads(ctl(cluster, f"machine show shop orders --after {after} -w json")) == {
        "name": "orders", "item_count": 2, "next": "",
        "items": [{"key": ["bob", 2], "value": {"item": "jam", "count": 3}, "is_cut": False}],
    }  # fmt: skip
    assert "no state machine 'shp' is active; available: shop" in ctl(cluster, "machine show shp")
    assert "--limit must be 1 to 1000" in ctl(cluster, "machine show shop --limit -1")
    assert "tercetctl machine show <name> [field]" in ctl(cluster, "machine show --help")


@pytest.mark.costly
def test_snapshot_status_reports_the_same_size_as_inspect(cluster: Cluster, tmp_path: Path) -> None:
    live = json.loads(ctl(cluster, "machine show shop -w json"))
    file = str(tmp_path / "backup.db")
    assert "Snapshot saved" in ctl(cluster, f"snapshot save {file}")
    status = json.loads(run("tercetutl", "snapshot", "status", file, "-w", "json"))
    assert status["machines"] == [{"name": "shop", "version": 1, "rows": live["rows"], "size": live["size"]}]
    _, line, _build = run("tercetutl", "snapshot", "status", file).splitlines()
    assert f"\n{line}\n" in GUIDE
    assert "STATE MACHINE" in run("tercetutl", "snapshot", "status", file, "-w", "table")
    assert '"Machine" : shop' in run("tercetutl", "snapshot", "status", file, "-w", "fields")


@pytest.mark.costly
def test_metrics_count_calls_errors_and_time_by_method(cluster: Cluster) -> None:
    def total(name: str, method: str) -> float:
        text = ""
        for member in cluster.members:
            with urllib.request.urlopen(f"http://{member.endpoint}/metrics", timeout=TIMEOUT) as response:
                text += response.read().decode()
        pattern = rf'^tercet_machine_{name}_total{{machine="shop",method="{method}"}} (.*)$'
        return sum(map(float, re.findall(pattern, text, re.MULTILINE)))

    queries = total("calls", "sold")
    assert cluster.members[0].http("/v3/machine/call", order_request("cy", "tea", 0, 1)) is None
    assert cluster.members[1].http("/v3/machine/call", {"machine": "shop", "method": "sold"})["result"] == "5"
    assert (total("calls", "order"), total("call_errors", "order")) == (3, 1)
    assert (total("calls", "sold"), total("call_errors", "sold")) == (queries + 1, 0)
    assert total("call_seconds", "order") > 0
