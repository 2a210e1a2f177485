"""Test ``packaging/monitoring`` with Prometheus: each alert fires on its fault and not otherwise."""

from __future__ import annotations

import base64
import json
import re
import resource
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio

from tercet.core.errors import TercetError
from tercet.net.client.rpc.client import open_client
from tercet.net.real.world import real_world
from tercet.net.replica.integrity import Integrity
from tercet.net.storage.scrub import is_overdue

from tests.support.e2e.damage import cluster_with_peers, damage, damage_and_repair
from tests.support.e2e.mail_jobs import add_job_in_each_state
from tests.support.e2e.mail_machine import MAIL_FLAGS
from tests.support.e2e.processes import CTL, CTL_TIMEOUT_FLAGS, HOST, TERCET, Cluster, free_ports, wait_until
from tests.support.e2e.shop_machine import FLAGS, order_request
from tests.support.e2e.systemd_units import run_backup
from tests.support.paths import ROOT

pytestmark = pytest.mark.needs("prometheus", "promtool", "prometheus-node-exporter")

QUOTA_BYTES = 24 << 20
SHIPPED = ROOT / "packaging" / "monitoring"
ALERTS = re.findall(r"- alert: (\w+)", (SHIPPED / "alerts.yml").read_text())
STORAGE_ALERTS = {"TercetMemberDamaged", "TercetDamagedCopyKept", "TercetScrubOverdue"}
FAILING = """import tercet
from tercet.net.statemachine.rows import timers
timers.TIMER_FAILURES_MAX = 1  # the retries would take minutes
class Failing(tercet.StateMachine):
    @tercet.command
    def run(self, n: int) -> None:
        self.set_timer("run", 1 // n, self.run, 0)
"""


class Prometheus:
    """A Prometheus server with the shipped configuration, except for addresses and intervals.

    A node exporter reports the backups in the directory ``backups``.
    """

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.backups = directory / "backups"
        self.backups.mkdir(parents=True)
        exporter = f"{HOST}:{free_ports(1)[0]}"
        settings = (SHIPPED / "prometheus.yml").read_text()
        settings = settings.replace("scrape_interval: 15s", "scrape_interval: 1s")  # leaves time to respond
        settings = settings.replace("evaluation_interval: 15s", "evaluation_interval: 500ms")
        targets = json.dumps([member.endpoint for member in cluster.members])
        settings = re.sub(r"targets: \[\"127.*\]", f"targets: {targets}", settings, count=1)
        (directory / "prometheus.yml").write_text(settings.replace("localhost:9100", exporter))
        rules = re.sub(r"\n +for: \w+", "", (SHIPPED / "alerts.yml").read_text())
        (directory / "alerts.yml").write_text(rules.replace(") > 3600", ") > 1"))  # the ages of jobs
        self.address = f"http://{HOST}:{free_ports(1)[0]}"
        with open(directory / "log", "wb") as log:
            self.process = subprocess.Popen(
                ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data",
                 f"--web.listen-address={self.address[7:]}"],
                cwd=directory, stdout=log, stderr=log,
            )  # fmt: skip
            self.exporter = subprocess.Popen(
                ["prometheus-node-exporter", "--collector.disable-defaults", "--collector.textfile",
                 f"--collector.textfile.directory={self.backups}", f"--web.listen-address={exporter}"],
                stdout=log, stderr=log,
            )  # fmt: skip

    def close(self) -> None:
        for process in (self.process, self.exporter):
            process.terminate()
            process.wait()

    def query(self, expression: str) -> list[Any]:
        query_string = urllib.parse.urlencode({"query": expression})
        try:
            with urllib.request.urlopen(
                f"{self.address}/api/v1/query?{query_string}", timeout=30
            ) as response:
                return list(json.load(response)["data"]["result"])
        except urllib.error.HTTPError as error:  # Prometheus is starting
            error.close()
            return []
        except OSError:
            return []

    def firing(self) -> set[str]:
        return {row["metric"]["alertname"] for row in self.query('ALERTS{alertstate="firing"}')}

    def wait_for(self, alert: str, cause: Callable[[], None] = lambda: None) -> None:
        """Call ``cause`` repeatedly until the alert fires."""

        def fires() -> bool:
            if alert not in self.firing():
                cause()
                return False
            return True

        wait_until(f"{alert} fires", fires)


@pytest.fixture(scope="module")
def stuck(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the path of a file that stalls the third member's disk while it exists."""
    return tmp_path_factory.mktemp("disk") / "stuck"


def issue_certificate(directory: Path, days: int) -> None:
    arguments = ["certs", "--member=peer=127.0.0.1", f"--days={days}", f"--out={directory}"]
    if (directory / "ca.crt").exists():
        arguments.append("--renew")
    subprocess.run([*TERCET, *arguments], check=True, capture_output=True)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, stuck: Path) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("members")
    issue_certificate(directory, 31)
    flags = ["--quota-backend-bytes", str(QUOTA_BYTES), *FLAGS, f"--peer-trusted-ca-file={directory}/ca.crt"]
    flags += [f"--peer-cert-file={directory}/peer.crt", f"--peer-key-file={directory}/peer.key"]
    (directory / "failing.py").write_text(FAILING)
    flags += ["--machine", f"{directory}/failing.py:Failing", *MAIL_FLAGS]
    made = Cluster(directory, 3, flags=flags, peer_scheme="https")
    made.members[2].program = [
        "env",
        f"STUCK_DISK={stuck}",
        sys.executable,
        "-m",
        "tests.support.e2e.slow_disk",
    ]
    with made:
        yield made


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory: pytest.TempPathFactory, cluster: Cluster) -> Iterator[Prometheus]:
    with closing(Prometheus(tmp_path_factory.mktemp("prometheus") / "server", cluster)) as found:
        wait_until("three members are scraped", lambda: len(found.query('up{job="tercet"} == 1')) == 3)
        yield found


def make_leader(cluster: Cluster, index: int) -> None:
    """Transfer leadership to a member. Retry, because a transfer to a lagging member aborts after 1 s."""
    target = cluster.members[index]
    body = {"targetID": target.status()["header"]["member_id"]}

    def leads() -> bool:
        leader = cluster.leader()
        if leader is not target:
            leader.http("/v3/maintenance/transfer-leadership", body)
        return leader is target

    wait_until(f"{target.name} leads", leads)


def write_many(cluster: Cluster, count: int) -> None:
    """Send many small writes concurrently, ignoring failures."""

    async def run() -> None:
        world = real_world("writer")
        client = open_client(world, [f"http://{cluster.members[0].endpoint}"], request_timeout=60)

        async def put(number: int) -> None:
            with suppress(TercetError):
                await client.put(b"%d" % number, b"")

        async with client, trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(put, number)

    trio.run(run)


def test_promtool_accepts_the_rules_and_config() -> None:
    for what, name in (("rules", "alerts.yml"), ("config", "prometheus.yml")):
        done = subprocess.run(["promtool", "check", what, SHIPPED / name], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr


def test_failed_job_fires_its_alert_even_if_no_scrape_sees_that_state(tmp_path: Path) -> None:
    member = 'job="tercet", instance="n1"'
    table = f'{member}, machine="shop", table="parcels"'
    values_by_series = {
        f"etcd_server_is_leader{{{member}}}": "1x40",
        f'tercet_jobs{{{table}, state="failed"}}': "0x40",
        f'tercet_job_attempts_total{{{table}, outcome="failed"}}': "7x10 8x30",
    }
    firing = 'count(ALERTS{alertname="TercetJobsFailed", alertstate="firing"}) or vector(0)'
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": values} for series, values in values_by_series.items()],
        "promql_expr_test": [
            {"expr": firing, "eval_time": time, "exp_samples": [{"labels": "{}", "value": count}]}
            for time, count in {"9m": 0, "14m": 1, "30m": 0}.items()
        ],
    }
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(SHIPPED / "alerts.yml")], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_healthy_cluster_fires_no_alert_and_fills_the_dashboard(
    cluster: Cluster, prometheus: Prometheus
) -> None:
    call = partial(cluster.members[0].http, "/v3/machine/call")
    wait_until("a command succeeds", lambda: call(order_request("ann", "tea", 1, 3600)))
    assert call(order_request("ann", "tea", 0, 3600)) is None
    panels = json.loads((SHIPPED / "dashboard.json").read_text())["panels"]
    expressions = {target["expr"] for panel in panels for target in panel.get("targets", ())}
    assert len(expressions) > 15
    for expression in expressions:
        plain = expression.replace("$job", "tercet").replace("$__rate_interval", "5s")
        wait_until(f"the dashboard shows {plain}", lambda plain=plain: prometheus.query(plain))
    prometheus.wait_for("TercetBackupMissing")  # no backup has ever succeeded
    assert run_backup(cluster.members[0].endpoint, prometheus.backups)
    # The test host may really have a slow disk or brief CPU contention.
    wait_until("no alert fires", lambda: prometheus.firing() <= {"TercetSlowDisk"})


def test_each_alert_fires_on_its_fault(cluster: Cluster, prometheus: Prometheus, stuck: Path) -> None:
    seen: list[str] = []

    def expect(*alerts: str, cause: Callable[[], None] = lambda: None) -> None:
        for alert in alerts:
            prometheus.wait_for(alert, cause)
            seen.append(alert)

    issue_certificate(cluster.directory, 29)
    stale = f"tercet_backup_last_success_timestamp_seconds {time.time() - 3 * 3600 - 1:.0f}\n"
    (prometheus.backups / "new").write_text(stale)
    (prometheus.backups / "new").replace(prometheus.backups / "backup.prom")
    expect("TercetCertificateExpires", "TercetBackupMissing")
    (prometheus.backups / "snapshots.prom").write_text("tercet_backup_snapshots 48\n")
    wait_until("the count is scraped", lambda: prometheus.query("tercet_backup_snapshots == 48"))
    (prometheus.backups / "snapshots.prom").write_text("tercet_backup_snapshots 23\n")
    expect("TercetBackupHistoryShrinks")

    add_job_in_each_state(cluster.members[0])
    expect("TercetJobsFailed", "TercetJobsWithoutWorker", "TercetJobWaitsLong", "TercetJobRunsLong")

    call = {"machine": "failing", "method": "run", "arguments": "[2]"}
    wait_until("a timer is set", lambda: cluster.members[0].http("/v3/machine/call", call))
    expect("TercetTimersSuspended")
    rename = ["--endpoints", cluster.members[0].endpoint, "machine", "rename", "failing", "without_class"]
    subprocess.run([*CTL, *CTL_TIMEOUT_FLAGS, *rename], check=True, capture_output=True)
    expect("TercetStateMachineUnavailable")

    make_leader(cluster, 0)
    stuck.touch()
    # The number of writes needed depends on the last fast fsync.
    expect("TercetMemberBehind", cause=lambda: write_many(cluster, 3000))
    stuck.unlink()
    expect("TercetSlowDisk")

    for turn in range(1, 6):
        make_leader(cluster, turn % 3)
    expect("TercetLeaderMoves")

    first = cluster.members[0].process
    assert first is not None
    usual = resource.prlimit(first.pid, resource.RLIMIT_NOFILE)
    opened = len(list(Path(f"/proc/{first.pid}/fd").iterdir()))
    resource.prlimit(first.pid, resource.RLIMIT_NOFILE, (opened + 5, usual[1]))
    expect("TercetFilesRunOut")
    resource.prlimit(first.pid, resource.RLIMIT_NOFILE, usual)

    numbers = count()

    def fill() -> None:
        """Write about 1 MB toward the backend quota."""
        body = {"key": base64.b64encode(b"%d" % next(numbers)).decode(), "value": "eHh4" * 350_000}
        cluster.members[0].http("/v3/kv/put", body)

    expect("TercetAlarmRaised", cause=fill)
    expect("TercetDatabaseFilling")

    cluster.members[2].stop()
    cluster.members[2].arguments.append(f"--quota-backend-bytes={shutil.disk_usage(cluster.directory).free}")
    cluster.members[2].start()
    expect("TercetDiskTooSmall")

    cluster.members[2].stop()
    expect("TercetMemberDown", "TercetVoterDoesNotCount")
    wait_until("two members still accept writes", lambda: "TercetWritesStopped" not in prometheus.firing())
    cluster.members[1].stop()
    expect("TercetWritesStopped", "TercetNoLeader")
    with ThreadPoolExecutor(8) as pool:  # use deletes: a full backend rejects other writes immediately
        path, body = "/v3/kv/deleterange", {"key": "bm8="}
        assert set(pool.map(lambda _: cluster.members[0].http(path, body), range(8))) == {None}
    expect("TercetWritesFail")

    cluster.members[1].start()
    cluster.leader()
    recover = [Path(sys.executable).with_name("tercetutl"), "recover", "--skip-peer-check"]
    subprocess.run([*recover, cluster.members[2].data_dir], check=True)
    cluster.members[2].start()
    expect("TercetClusterSplit")
    assert sorted([*seen, *STORAGE_ALERTS]) == sorted(ALERTS)


def test_storage_alerts_follow_damage_and_its_repair(tmp_path: Path) -> None:
    with cluster_with_peers(tmp_path / "members") as cluster:
        member = cluster.members[2]
        with closing(Prometheus(tmp_path / "prometheus", cluster)) as prometheus:

            def expect(*alerts: str) -> None:
                wait_until(f"only {alerts} fire", lambda: prometheus.firing() & STORAGE_ALERTS == set(alerts))

            wait_until(
                "three members are scraped", lambda: len(prometheus.query("tercet_storage_damaged")) == 3
            )
            expect()
            damage_and_repair(cluster, member)
            expect("TercetDamagedCopyKept")
            damage(member)
            expect("TercetMemberDamaged")


@pytest.mark.parametrize(("interval", "is_damaged"), [(3600, False), (60, False), (0, False), (3600, True)])
def test_scrub_alert_agrees_with_the_health(tmp_path: Path, interval: int, is_damaged: bool) -> None:
    """promtool evaluates the rule over hours, for a member whose last scrub has passed at time 0."""
    integrity = Integrity(real_world("n1"))
    integrity.scrubbed_at = 0
    integrity.damage = "a bad row" if is_damaged else ""
    metrics = {
        "tercet_scrub_last_success_timestamp_seconds": 0,
        "tercet_scrub_interval_seconds": interval,
        "tercet_storage_damaged": int(is_damaged),
    }
    series = [
        {"series": f'{name}{{job="tercet"}}', "values": f"{value}x300"} for name, value in metrics.items()
    ]
    checks = [
        {
            "expr": 'count(ALERTS{alertname="TercetScrubOverdue"}) or vector(0)',
            "eval_time": f"{minutes}m",
            "exp_samples": [{"labels": "{}", "value": int(is_overdue(integrity, interval, minutes * 60))}],
        }
        for minutes in (1, 62, 63, 180, 181, 299)
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    path = tmp_path / "test.yml"
    path.write_text(json.dumps({"rule_files": [str(SHIPPED / "alerts.yml")], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
