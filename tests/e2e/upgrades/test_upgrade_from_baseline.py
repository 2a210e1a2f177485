"""The upgrade promise of docs/upgrade.md, with the real released build."""

from __future__ import annotations

import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice, pairwise
from pathlib import Path
from types import ModuleType

import pytest
import trio

import tercet
from tercet.core import __version__
from tercet.core.apply_version import BASELINE as BASELINE_VERSION
from tercet.core.apply_version import SUPPORTED

from tests.support.e2e import running_calls, running_jobs, running_remote, shop
from tests.support.e2e.background_writer import PAUSE_SECONDS, WRITES_MAX, BackgroundWriter
from tests.support.e2e.builds import BASELINE, install_build
from tests.support.e2e.echo import check_call
from tests.support.e2e.processes import HOST, TIMEOUT, Cluster, Member, environment, wait_until
from tests.support.e2e.running_calls import Amount, Currency, Ledger, Posted
from tests.support.e2e.running_jobs import Deliveries
from tests.support.e2e.running_remote import Roster
from tests.support.e2e.samples import use_peers
from tests.support.e2e.shop import Shop
from tests.support.e2e.stored_data import MACHINE_FLAGS
from tests.support.net.statemachine import jobs
from tests.support.net.statemachine.jobs import Queue, wait_for_counts
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.costly,
    pytest.mark.needs("git", ROOT / ".git"),
    pytest.mark.xdist_group("baseline"),
]

CURRENT = Path(sys.executable)
#: The logs are short, so a member that was down needs a snapshot. Members that differ raise an alarm.
FLAGS = ("--snapshot-count", "20", "--snapshot-catchup-entries", "5", "--corrupt-check-time", "1s")
RECEIVED = "received and saved database snapshot"


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("baseline")
    python = install_build(BASELINE, directory)
    # Both builds may have the same apply version, so nothing else would reveal a cluster of one build.
    program = "import tercet.core; print(tercet.core.__file__)"
    imported = subprocess.check_output([python, "-P", "-c", program], env=environment(), text=True)
    assert Path(imported).is_relative_to(directory)
    return python


def connect(*members: Member) -> tercet.SyncClient:
    return tercet.connect_sync([member.endpoint for member in members], timeout=TIMEOUT)


async def sell_with_options(endpoint: str, item: str) -> int:
    """Sell an item once, by concurrent calls that have one idempotency key or a lost lock."""
    numbers: set[int] = set()

    async def sell_with_key() -> None:
        numbers.add(await db.call(Shop.sell, item, idempotency_key=item))

    async def sell_with_lost_lock() -> None:
        with pytest.raises(tercet.Conflict):
            await db.call(Shop.sell, item, held=tercet.LockHandle(b"missing", 1, lease))

    async with (
        tercet.connect(endpoint, timeout=TIMEOUT) as db,
        db.lease(60) as lease,
        trio.open_nursery() as nursery,
    ):
        for _ in range(5):
            nursery.start_soon(sell_with_key)
            nursery.start_soon(sell_with_lost_lock)
    assert len(numbers) == 1, "a member has ignored an idempotency key"
    return numbers.pop()


class MixedCluster(Cluster):
    """Three members. A build is given as the interpreter in which it is installed."""

    def __init__(self, directory: Path, build: Path, arguments: tuple[str, ...]) -> None:
        super().__init__(directory, 3)
        use_peers(self, *FLAGS, "--log-level", "info")
        self.sales: dict[str, int] = {}  # the acknowledged results of ``Shop.sell``
        for member in self.members:
            member.program = [str(build), "-P", *arguments]

    @contextmanager
    def selling(self) -> Iterator[None]:
        """Call a command of the state machine in the background."""
        stopping = threading.Event()

        def sell() -> None:
            with connect(*self.members) as db:
                for item in map(str, range(WRITES_MAX)):
                    with suppress(tercet.Unavailable, tercet.OutcomeUnknown):
                        self.sales[item] = db.call(Shop.sell, item)
                    if stopping.wait(PAUSE_SECONDS):
                        return

        with ThreadPoolExecutor(1) as executor:
            selling = executor.submit(sell)
            try:
                yield
            finally:
                stopping.set()
            selling.result()

    def restart(self, member: Member, build: Path, *, snapshot_from: Member | None = None) -> None:
        assert member.stop() == 0, member.log
        received = member.log.count(RECEIVED)
        if snapshot_from is not None:
            self.elect(snapshot_from)
            target = snapshot_from.log.count("saved snapshot") + 2
            with connect(snapshot_from) as db:
                wait_until(
                    "the leader truncates its log",
                    lambda: db.put("filler", "") and snapshot_from.log.count("saved snapshot") >= target,
                )
        member.program[0] = str(build)
        member.start()
        self.wait_healthy()
        assert (__version__ if build == CURRENT else BASELINE) in (
            member.data_dir / "member/format"
        ).read_text()
        self.check_members()
        assert snapshot_from is None or member.log.count(RECEIVED) > received

    def elect(self, member: Member) -> None:
        def is_leader() -> bool:
            with connect(self.leader()) as db, suppress(tercet.TercetError):
                db.transfer_leadership(int(member.status()["header"]["member_id"]))
            return self.leader() is member

        wait_until(f"{member.name} is the leader", is_leader)

    def check_calls(self) -> None:
        """Call from a client of each member to a client of the next one."""
        endpoints = [member.endpoint for member in self.members]
        for caller, callee in pairwise([*endpoints, endpoints[0]]):
            trio.run(check_call, [caller], [callee])

    def check_members(self) -> None:
        """Make each member forward calls to the leader, query its peers, and show all acknowledged sales."""
        for member in self.members:
            with connect(member) as db:
                item = f"through {member.name} after {len(self.sales)}"
                self.sales[item] = trio.run(sell_with_options, member.endpoint, item)
                acknowledged = self.sales.copy()
                numbers = db.call(Shop.numbers)
                assert acknowledged.items() <= numbers.items()
                assert sorted(numbers.values()) == list(range(1, len(numbers) + 1)), "a command ran twice"
                wait_until(lambda: db.health().summary, lambda: db.health().state == "healthy")
            assert member.http("/v3/lease/keepalive", {"ID": 1})["result"]["TTL"] == "3600"
            assert member.http("/v3/lease/timetolive", {"ID": 1})["grantedTTL"] == "3600"
            assert "alarms" not in member.http("/v3/maintenance/alarm", {"action": "GET"})


def upgrade_with_a_rollback(
    cluster: MixedCluster, baseline: Path, after_restart: Callable[[Member], None] = lambda _: None
) -> None:
    """Under load, upgrade two members, roll them back, and upgrade all. No write may be lost."""
    first, second, third = members = cluster.members
    steps = [
        (first, CURRENT, third),  # it gets a snapshot from a leader with the baseline
        (second, CURRENT, None),
        (first, baseline, second),  # and from one with this build
        (second, baseline, None),
        *((member, CURRENT, None) for member in members),
    ]
    assert first.http("/v3/lease/grant", {"ID": 1, "TTL": 3600})
    with BackgroundWriter(lambda: connect(*members)) as writer, cluster.selling():
        writer.wait_for_write()
        for member, build, leader in steps:
            cluster.restart(member, build, snapshot_from=leader)
            writer.wait_for_write()
            after_restart(member)
        wait_until(
            "the newest apply version is active",
            lambda: all(member.apply_versions()[0] == SUPPORTED[-1] for member in members),
        )
    cluster.check_members()
    for member in members:
        with connect(member) as db:
            writer.check(db)
        assert "Traceback" not in member.log
    print(f"{len(writer.acknowledged)} puts, {len(writer.failures)} failed; {len(cluster.sales)} commands")


def test_embedded_members_at_an_older_apply_version_lose_no_write(baseline: Path, tmp_path: Path) -> None:
    """The last member to be upgraded limits the version, so the upgrade always ends with an activation."""
    cluster = MixedCluster(tmp_path, baseline, (shop.__file__,))
    last = cluster.members[-1]
    unlimited = last.arguments
    last.arguments = [*unlimited, "--max-apply-version", str(SUPPORTED[-2])]

    def check_version_and_calls(restarted: Member) -> None:
        # A leader activates the baseline's version whenever the limited member is not connected.
        assert restarted is last or restarted.apply_versions()[0] <= max(SUPPORTED[-2], BASELINE_VERSION)
        cluster.check_calls()

    try:  # as a context manager, the cluster would wait for the newest version
        for member in cluster.members:
            member.start()
        cluster.wait_healthy()
        last.arguments = unlimited  # from its next start on
        upgrade_with_a_rollback(cluster, baseline, check_version_and_calls)
    finally:
        cluster.kill_all()


@contextmanager
def running(program: ModuleType, baseline: Path, cluster: Cluster) -> Iterator[None]:
    """Run a client program in two processes: "old" with the baseline, and "new" with this build."""
    endpoints = [member.endpoint for member in cluster.members]
    with ExitStack() as stack:
        processes = []
        for node, build in (("old", baseline), ("new", CURRENT)):
            command = [str(build), "-P", str(program.__file__), node, *endpoints]
            process = stack.enter_context(subprocess.Popen(command, env=environment()))
            stack.callback(process.kill)
            processes.append(process)
        yield
        assert [process.poll() for process in processes] == [None, None]


def wait_for_both_builds(what: str, read_counts: Callable[[], dict[str, int]]) -> None:
    """Wait until the counts of the nodes "old" and "new" have each grown by 3."""
    before = read_counts()

    def have_grown() -> bool:
        counts = read_counts()
        return all(counts.get(node, 0) >= before.get(node, 0) + 3 for node in ("old", "new"))

    wait_until(what, have_grown)


async def repeat_first_calls(endpoint: str) -> list[Posted]:
    """Repeat the first two calls of the node "old", each with its arguments in the other form."""
    async with tercet.connect(endpoint, timeout=TIMEOUT) as db:
        return [await running_calls.post(db, "old", index, is_by_name=index == 0) for index in range(2)]


def test_standalone_members_keep_the_calls_jobs_timers_and_keys_of_both_builds(
    baseline: Path, tmp_path: Path
) -> None:
    flags = (
        *MACHINE_FLAGS,
        *("--machine", f"{running_jobs.__file__}:Deliveries"),
        *("--machine", f"{running_calls.__file__}:Ledger"),
        *("--machine", f"{running_remote.__file__}:Roster"),
    )
    cluster = MixedCluster(tmp_path, baseline, ("-m", "tercet", *flags))
    members = cluster.members

    def lead_until_both_builds_progress(leader: Member) -> None:
        cluster.elect(leader)
        with connect(*members) as db:
            wait_for_both_builds(f"jobs under {leader.name}", lambda: db.call(Deliveries.finished_by_node))
            wait_for_both_builds(f"calls under {leader.name}", lambda: db.call(Ledger.posted_by_node))
            wait_for_both_builds(f"remote calls under {leader.name}", lambda: db.call(Roster.rounds_by_node))
            wait_for_both_builds(f"presence under {leader.name}", lambda: db.call(Roster.arrivals_by_node))

    with (
        cluster,
        running(running_jobs, baseline, cluster),
        running(running_calls, baseline, cluster),
        running(running_remote, baseline, cluster),
    ):
        with connect(*members) as db:
            db.call(Deliveries.start, ["old", "new"])
            db.call(Ledger.schedule)
            wait_for_both_builds("the baseline stores keys", lambda: db.call(Ledger.posted_by_node))
            events = (event for _, event in db.subscribe(Ledger, Posted, since=0))
            first_results = list(islice((event for event in events if event.node == "old"), 2))
        upgrade_with_a_rollback(cluster, baseline, lead_until_both_builds_progress)

        assert trio.run(repeat_first_calls, members[0].endpoint) == first_results
        with connect(*members) as db:
            with pytest.raises(tercet.IdempotencyKeyReused):
                db.call(Ledger.post, "old", Amount(0, Currency.EUR), idempotency_key="old 0")
            db.call(Deliveries.stop)
            fired_count = len(db.call(Ledger.fired_timers))
            wait_until("this build fires a timer", lambda: len(db.call(Ledger.fired_timers)) > fired_count)
            fired = db.call(Ledger.fired_timers)
            assert fired == [(index, -index) for index in range(len(fired))]
            wait_until("the table is empty", lambda: not db.call(Deliveries.unfinished))
            wait_for_both_builds("calls at the new apply version", lambda: db.call(Ledger.posted_by_node))
            assert {"old", "new"} <= set(db.call(Roster.online_keys))


def test_founders_of_both_builds_activate_the_baselines_version_while_the_third_is_down(
    baseline: Path, tmp_path: Path
) -> None:
    """With etcd's flags, each founder writes the first entries of the log by itself."""
    cluster = Cluster(tmp_path, 3)
    new, old, late = cluster.members
    old.program = late.program = [str(baseline), "-P", "-m", "tercet"]

    def is_active() -> bool:
        with connect(old) as db, suppress(tercet.TercetError):
            db.put("key", "value")
            db.transfer_leadership(int(new.status()["header"]["member_id"]))
            return new.apply_versions()[0] == old.apply_versions()[0] == BASELINE_VERSION
        return False

    try:
        new.start()
        old.start()
        wait_until("both founders have the baseline's version", is_active)
        late.start()
        cluster.wait_healthy()
        with connect(late) as db:
            assert db.get("key") == "value"
        assert late.apply_versions()[0] >= BASELINE_VERSION
    finally:
        cluster.kill_all()


QUEUE_WITHOUT_JOBS = """
import tercet

class Queue(tercet.StateMachine):
    results: tercet.Table[int, str]

    @tercet.query
    def read(self) -> dict[int, str]:
        return dict(self.results)
"""


async def finish_job_through(old: Member, new: Member, key: int) -> None:
    """Run one job on a worker that has both endpoints. ``old`` forwards the commands with its ``held``."""
    attempts = []

    async def task(key: int, value: str, held: tercet.Attempt) -> None:
        attempts.append(held)
        await forwarder.call(Queue.finish, key, value, held=held)

    async with (
        tercet.connect(old.endpoint, timeout=TIMEOUT) as forwarder,
        tercet.connect([old.endpoint, new.endpoint], timeout=TIMEOUT) as db,
        db.work(Queue.jobs, task, slots=1, ttl=60),
    ):
        await wait_for_counts(db, jobs=0)
        assert [held.attempt for held in attempts] == [1]
        with pytest.raises(tercet.Conflict):
            await forwarder.call(Queue.finish, key, "again", held=attempts[0])
        assert (await db.call(Queue.read))[key] == "tea"


def test_jobs_run_next_to_an_old_member_and_outlast_a_rollback(baseline: Path, tmp_path: Path) -> None:
    old_class = tmp_path / "old_queue.py"
    old_class.write_text(QUEUE_WITHOUT_JOBS)
    cluster = MixedCluster(tmp_path, baseline, ("-m", "tercet", "--machine", f"{old_class}:Queue"))
    first, second, old = cluster.members

    def deploy(build: Path, file: object) -> None:
        for member in (first, second):
            assert member.stop() == 0, member.log
            member.program[0] = str(build)
            member.program[-1] = f"{file}:Queue"
            member.start()
            with connect(member) as db:
                db.get("key")

    def serves_jobs() -> bool:
        with connect(first) as db, suppress(tercet.TercetError):
            return bool(db.call(Queue.counts))
        return False

    with cluster:
        cluster.elect(old)
        deploy(CURRENT, jobs.__file__)
        wait_until("the old leader has transferred leadership", serves_jobs)
        with connect(old) as db:
            db.call(Queue.add, [1], "tea")
        trio.run(finish_job_through, old, first, 1)

        with connect(first) as db:
            db.call(Queue.add, [2], "tea")
        deploy(baseline, old_class)
        with connect(old) as db:
            assert db.call("queue.read") == {"1": "tea"}
        deploy(CURRENT, jobs.__file__)
        wait_until("the job table is served again", serves_jobs)
        trio.run(finish_job_through, old, first, 2)
        assert "alarms" not in old.http("/v3/maintenance/alarm", {"action": "GET"})


def test_tokens_rise_across_a_restore_by_the_baseline_a_new_backup_and_a_restore_by_this_build(
    baseline: Path, tmp_path: Path
) -> None:
    cluster = Cluster(tmp_path, 1)
    use_peers(cluster)
    (member,) = cluster.members
    url = f"http://{HOST}:{member.peer_port}"
    backup = tmp_path / "backup.db"

    def start(build: Path) -> None:
        member.program = [str(build), "-P", "-m", "tercet"]
        member.start()
        cluster.wait_healthy()

    def next_token() -> int:
        with db.lock("door") as held:
            return held.revision

    try:
        start(baseline)
        with connect(member) as db:  # it follows both restores
            for build in (baseline, CURRENT):
                db.save_snapshot(backup)
                lost_token = next_token()
                assert member.stop() == 0, member.log
                shutil.rmtree(member.data_dir)
                command = [
                    build.with_name("tercetutl"), "snapshot", "restore", backup, f"--name={member.name}",
                    f"--data-dir={member.data_dir}", f"--initial-cluster={member.name}={url}",
                    f"--initial-advertise-peer-urls={url}",
                ]  # fmt: skip
                subprocess.run(command, env=environment(), check=True)
                start(build)
                db.get("key")
                assert next_token() > lost_token
    finally:
        cluster.kill_all()
