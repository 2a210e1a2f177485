"""``revert`` against simulated clusters. Each statement of the command is compared with their history."""

from __future__ import annotations

import random
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from typing import Any

import pytest
import trio

from tercet.core.errors import TercetError
from tercet.core.wire.proto import auth_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.cli.ctl.errors import ERROR, INCOMPLETE, INTERRUPTED, Failure
from tercet.net.cli.ctl.revert import reader, writer
from tercet.net.cli.ctl.revert.plan import Plan
from tercet.net.cli.ctl.revert.procedure import Options, run_revert
from tercet.net.cli.ctl.revert.snapshot import load_snapshot
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.values import Compare, Event, Put, TxnResult
from tercet.sim.cluster import Cluster
from tercet.sim.engine.escape_guard import harness
from tercet.sim.faults.operator import LOGIN, call_unary
from tercet.sim.world.world import SimWorld

from tests.support.net.membership import cut, enable_auth
from tests.support.plugins.tiers import nightly_except
from tests.support.simulated_cluster import in_cluster

PREFIX = b"app/"
Step = Callable[[], Awaitable[object]]
Send = Callable[[], Awaitable[TxnResult]]


class Run:
    """The operator of one run, and its result."""

    def __init__(self, at_prompt: Step | None = None) -> None:
        self._at_prompt = at_prompt
        self.lines: list[str] = []
        self.status: int | None = None  # None: it has not ended
        self.error = ""

    def show(self, line: str) -> None:
        self.lines.append(line)

    def progress(self, line: str) -> None:
        pass

    async def confirm(self) -> None:
        if self._at_prompt is not None:
            await self._at_prompt()

    def number(self, pattern: str) -> int:
        """Return the number in the first group of the first match in the output; 0 if nothing matches."""
        match = re.search(pattern, "\n".join([*self.lines, self.error]))
        return int(match[1]) if match else 0

    @property
    def baseline(self) -> int:
        return self.number(r"--keep-changes-after (\d+)")


class Scenario:
    """A cluster, the client ``app`` of an application, and the command on the host "operator"."""

    def __init__(self, sim: SimWorld, cluster: Cluster, app: RpcClient) -> None:
        self.sim = sim
        self.cluster = cluster
        self.app = app
        self.login: tuple[str, str] | None = None
        #: Called for each transaction of the command, with a function that sends it.
        self.around_txn: Callable[[Send], Awaitable[TxnResult]] = lambda send: send()

    async def fill(self, count: int, value: bytes = b"old") -> int:
        """Put ``app/000``, ``app/001`` and so on. Return the revision."""
        for number in range(count):
            result = await self.app.put(b"app/%03d" % number, value)
        return result.header.revision

    async def lose_prefix(self) -> int:
        result = await self.app.delete(PREFIX, range_end=prefix_end(PREFIX))
        return result.header.revision

    async def content(self, revision: int = 0, prefix: bytes = PREFIX) -> dict[bytes, tuple[bytes, int]]:
        result = await self.app.get(prefix or b"\0", range_end=prefix_end(prefix), revision=revision)
        return {entry.key: (entry.value, entry.lease) for entry in result.kvs}

    async def events_after(self, revision: int) -> list[Event]:
        """Return all changes of the prefix after a revision."""
        marker = await self.app.put(b"marker", b"", idempotent=True)
        events: list[Event] = []
        async with self.app.watch(b"\0", range_end=b"\0", start_revision=revision + 1) as watch:
            while watch.next_revision <= marker.header.revision:
                events += (await watch.receive()).events
        return [event for event in events if event.kv.key.startswith(PREFIX)]

    async def snapshot(self) -> bytes:
        call = (await self.app.connection()).start("/etcdserverpb.Maintenance/Snapshot", ())
        call.send(b"", end=True)
        data = b""
        while (message := await call.receive()) is not None:
            data += rpc.SnapshotResponse.FromString(message).blob
        return data

    def cut_operator(self, amount: int) -> None:
        cut(self.sim, "operator", list(self.cluster.replicas), amount)

    def reset_operator(self) -> None:
        for name in self.cluster.replicas:
            self.sim.network.reset_between(self.sim.host("operator"), self.sim.host(name))

    async def lose_response(self, send: Send, meanwhile: Step | None = None) -> TxnResult:
        """Deliver a transaction, but neither its response nor its events."""
        links = self.sim.network.links(self.cluster.replicas, ["operator"])
        for link in links:
            link.cut += 1
        try:
            return await send()
        finally:
            if meanwhile is not None:
                await meanwhile()
            self.reset_operator()
            for link in links:
                link.cut -= 1

    def once(self, around: Callable[[Send], Awaitable[TxnResult]], *, skip: int = 0) -> None:
        """Use ``around`` for one transaction, after ``skip`` others."""
        wrappers = iter([*[self.around_txn] * skip, around])
        plain = self.around_txn
        self.around_txn = lambda send: next(wrappers, plain)(send)

    async def revert(
        self, revision: int, run: Run | None = None, *, snapshot: bytes = b"", **options: Any
    ) -> Run:
        run = run or Run()
        prefix = options.pop("prefix", PREFIX)
        client = open_client(self.sim.world_for("operator"), self.cluster.endpoints, login=self.login)
        txn = client.txn
        client.txn = lambda *arguments: self.around_txn(lambda: txn(*arguments))  # type: ignore[method-assign, assignment]
        with harness():  # so small a plan stays in memory
            plan = Plan()
        with closing(plan):
            try:
                if snapshot:

                    def read(offset: int, length: int) -> bytes:
                        return snapshot[offset : offset + length]

                    revision = load_snapshot(plan, read, len(snapshot), prefix, revision, run.progress)
                    options["snapshot"] = "backup.db"
                async with client:
                    await client.log_in()
                    await run_revert(client, plan, Options(prefix, revision, **options), run)
                run.status = 0
            except Failure as failure:
                run.status = failure.status
                run.error = failure.text
        return run


def in_scenario(test: Callable[[Scenario], Awaitable[None]], *, members: int = 1, **options: Any) -> None:
    async def main(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("app", request_timeout=20) as app:
            await test(Scenario(sim, cluster, app))

    in_cluster(main, members=members, **options)


@pytest.fixture
def small_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "TXN_KEYS_MAX", 4)


@pytest.mark.costly
def test_preview_lists_each_change_and_the_result_equals_the_revision() -> None:
    async def test(scenario: Scenario) -> None:
        lease = await scenario.app.lease_grant(600)
        await scenario.app.put(b"app/\xff\n", b"\0\xfe")
        await scenario.app.put(b"app/empty", b"")
        await scenario.app.put(b"app/leased", b"same", lease=lease.id)
        before = await scenario.fill(2)
        await scenario.app.delete(b"app/\xff\n")
        await scenario.app.delete(b"app/empty")
        await scenario.app.put(b"app/001", b"new")
        await scenario.app.put(b"app/000", b"new")
        await scenario.app.put(b"app/later", b"")
        await scenario.app.put(b"app0", b"outside")
        run = await scenario.revert(before)
        assert run.status == 0
        assert run.lines == [
            'create "app/empty"',
            r'create "app/\xff\n"',
            'update "app/000"',
            'update "app/001"',
            'delete "app/later"',
            'Reverting the prefix "app/" to revision 6 (5 keys) will:',
            "  create 2 keys",
            "  update 2 keys",
            "  DELETE 1 key that did not exist at revision 6",
            "To apply or resume this preview in another run, pass --keep-changes-after 12.",
            "Wrote 5 keys.",
            'At revision 13, the prefix "app/" equals revision 6.',
        ]
        assert await scenario.content() == await scenario.content(before)
        assert await scenario.content(prefix=b"app0") == {b"app0": (b"outside", 0)}
        assert (await scenario.revert(before)).lines[0] == "There is nothing to write."

    in_scenario(test)


@pytest.mark.costly
@pytest.mark.parametrize("prefix", [b"", b"\xff", b"unused/"])
def test_prefix_may_be_empty_unbounded_or_unused(prefix: bytes) -> None:
    async def test(scenario: Scenario) -> None:
        await scenario.app.put(b"\0", b"first")
        before = (await scenario.app.put(b"\xff\xff", b"last")).header.revision
        await scenario.app.delete(b"\0", range_end=b"\0")
        assert (await scenario.revert(before, prefix=prefix)).status == 0
        assert await scenario.content(prefix=b"") == await scenario.content(before, prefix)

    in_scenario(test)


def test_nothing_is_written_without_confirmation() -> None:
    async def decline() -> None:
        raise Failure(INTERRUPTED, "nothing was changed")

    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(2)
        lost = await scenario.lose_prefix()
        assert (await scenario.revert(before, Run(decline))).status == INTERRUPTED
        assert await scenario.events_after(lost) == []

    in_scenario(test)


@pytest.mark.parametrize("moment", ["at the prompt", "in flight", "between two runs"])
def test_keys_that_change_after_the_preview_are_left(moment: str) -> None:
    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(6)
        await scenario.app.delete(b"app/000", range_end=b"app/003")
        await scenario.app.put(b"app/003", b"wrong")
        await scenario.app.put(b"app/004", b"wrong")
        previewed = (await scenario.app.put(b"app/new", b"wrong")).header.revision

        async def interfere() -> None:
            await scenario.app.put(b"app/000", b"theirs")
            await scenario.app.put(b"app/001", b"theirs")
            await scenario.app.delete(b"app/001")
            await scenario.app.put(b"app/003", b"theirs")
            await scenario.app.delete(b"app/004")
            await scenario.app.put(b"app/new", b"theirs")

        async def interfere_first(send: Send) -> TxnResult:
            await interfere()
            return await send()

        if moment == "at the prompt":
            run = await scenario.revert(before, Run(interfere))
        elif moment == "in flight":
            scenario.once(interfere_first)
            run = await scenario.revert(before)
        else:
            await interfere()
            run = await scenario.revert(before, baseline=previewed)
            assert run.lines[0] == 'create "app/002"'
        assert run.status == INCOMPLETE
        assert run.error.endswith(f"except for 5 keys changed after revision {previewed}")
        assert f'leave "app/001": changed after revision {previewed}' in run.lines
        assert [event.kv.key for event in await scenario.events_after(previewed + 6)] == [b"app/002"]

    in_scenario(test)


@pytest.mark.costly
@pytest.mark.parametrize("is_response_lost", [False, True])
def test_key_that_is_created_and_deleted_in_flight_is_deleted_again_or_reported(
    is_response_lost: bool,
) -> None:
    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(2)
        await scenario.lose_prefix()

        async def interfere_first(send: Send) -> TxnResult:
            await scenario.app.put(b"app/000", b"theirs")
            await scenario.app.delete(b"app/000")
            return await (scenario.lose_response(send) if is_response_lost else send())

        scenario.once(interfere_first)
        run = await scenario.revert(before)
        assert run.status == INCOMPLETE
        if is_response_lost:
            assert 'check "app/000": may have been restored after another client deleted it' in run.lines
        else:
            assert list(await scenario.content()) == [b"app/001"]

    in_scenario(test)


def test_transaction_whose_response_is_lost_is_not_repeated_after_a_deletion() -> None:
    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(2)
        lost = await scenario.lose_prefix()
        scenario.once(lambda send: scenario.lose_response(send, meanwhile=scenario.lose_prefix))
        run = await scenario.revert(before)
        assert run.status == INCOMPLETE
        assert "Wrote between 0 and 2 keys." in run.lines
        assert [event.kind for event in await scenario.events_after(lost)] == [
            "put",
            "put",
            "delete",
            "delete",
        ]

    in_scenario(test)


@pytest.mark.costly
@pytest.mark.usefixtures("small_transactions")
def test_outage_ends_the_command_and_a_second_run_finishes_it() -> None:
    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(10)
        lost = await scenario.lose_prefix()

        async def cut_first(send: Send) -> TxnResult:
            scenario.cut_operator(1)
            return await send()

        scenario.once(cut_first, skip=1)
        first = await scenario.revert(before)
        assert first.status == ERROR
        assert first.error.endswith(
            f"has written between 4 and 8 keys; to continue, run it again with --keep-changes-after {lost}"
        )
        scenario.reset_operator()
        scenario.cut_operator(-1)
        await scenario.app.delete(b"app/000")
        second = await scenario.revert(before, baseline=lost)
        assert second.status == INCOMPLETE
        assert "  create 6 keys" in second.lines
        assert list(await scenario.content()) == list(await scenario.content(before))[1:]

    in_scenario(test)


@pytest.mark.costly
def test_failed_guard_without_an_event_ends_the_command() -> None:
    """A cluster that was restored from a backup can have other revisions than those of the preview."""

    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(1)
        await scenario.lose_prefix()
        scenario.once(lambda send: scenario.app.txn([Compare.version(b"absent", ">", 0)]))
        run = await scenario.revert(before)
        assert "the cluster was restored or replaced" in run.error

    in_scenario(test)


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_leased_keys_are_listed_and_never_written(from_snapshot: bool) -> None:
    async def test(scenario: Scenario) -> None:
        app = scenario.app
        lease = (await app.lease_grant(600)).id
        for key in (b"app/released", b"app/detached", b"app/updated", b"app/same"):
            await app.put(key, b"old", lease=lease)
        await app.put(b"app/attached", b"old")
        before = await scenario.fill(1)
        snapshot = await scenario.snapshot() if from_snapshot else b""
        await app.delete(b"app/000")
        await app.delete(b"app/released")
        await app.put(b"app/detached", b"old")
        for key in (b"app/acquired", b"app/attached", b"app/updated"):
            await app.put(key, b"new", lease=lease)
        run = await scenario.revert(before, snapshot=snapshot)
        assert [event.kv.key for event in await scenario.events_after(run.baseline)] == [b"app/000"]
        assert run.status == INCOMPLETE
        assert "  leave 5 keys with a lease" in run.lines
        for name in ("acquired", "attached", "detached", "released", "updated"):
            assert f'leave "app/{name}": belongs to lease {lease:016x}' in run.lines

    in_scenario(test)


def test_transactions_shrink_to_the_limits_of_the_server() -> None:
    async def test(scenario: Scenario) -> None:
        await scenario.fill(12, b"x" * 900)
        before = (await scenario.app.put(b"app/" + b"k" * 1500, b"fits only without a guard")).header.revision
        await scenario.lose_prefix()
        run = await scenario.revert(before)
        assert run.status == INCOMPLETE
        assert "except for 1 key too large for --max-request-bytes" in run.error
        assert len(await scenario.content()) == 12

    in_scenario(test, max_txn_ops=3, max_request_bytes=2048)


@pytest.mark.costly
def test_pages_and_transactions_shrink_to_the_limits_of_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "PAGE_BYTES", 4000)

    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(14, b"x" * 1000)
        lost = await scenario.lose_prefix()
        sizes: list[int] = []
        async with scenario.cluster.client("reader") as client:
            client.receive_limit = 5000
            await reader.Reader(client, PREFIX).scan(before, lambda page: sizes.append(len(page.kvs)))
        assert sizes == [4, 3, 3, 3, 1]
        assert (await scenario.revert(before, send_limit=1500)).status == 0
        assert len({event.kv.mod_revision for event in await scenario.events_after(lost)}) == 14

    in_scenario(test)


def test_unavailable_revisions_are_errors_that_name_the_available_ones() -> None:
    async def test(scenario: Scenario) -> None:
        latest = await scenario.fill(9)
        await scenario.app.compact(7)
        assert (await scenario.revert(latest + 1)).error == (
            "--to-revision 11 is a future revision: the cluster is at revision 10"
        )
        assert (await scenario.revert(6)).error.startswith(
            "--to-revision 6 has been compacted; the oldest available revision is 7."
        )
        assert (await scenario.revert(7, baseline=6)).error.startswith(
            "--keep-changes-after 6 has been compacted"
        )
        assert (await scenario.revert(7)).status == 0

    in_scenario(test)


def test_compaction_between_two_pages_is_an_error() -> None:
    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(reader.PAGE_KEYS_FIRST + 1)
        lost = await scenario.lose_prefix()
        async with scenario.cluster.client("reader") as client:
            get = client.get

            async def get_then_compact(*arguments: Any, **options: Any) -> Any:
                page = await get(*arguments, **options)
                if page.more:
                    await scenario.app.compact(lost)
                return page

            client.get = get_then_compact  # type: ignore[method-assign]
            with pytest.raises(Failure, match=f"being read; the oldest available revision is {lost}\\."):
                await reader.Reader(client, PREFIX).scan(before, lambda page: None)

    in_scenario(test)


@pytest.mark.costly
@pytest.mark.parametrize("is_disconnected", [False, True])
def test_compaction_at_the_prompt_matters_only_if_it_hides_changes(is_disconnected: bool) -> None:
    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(2)
        await scenario.lose_prefix()

        async def compact() -> None:
            await scenario.sim.sleep(0.5)
            if is_disconnected:
                scenario.cut_operator(1)
                scenario.reset_operator()
            await scenario.app.put(b"other", b"")
            await scenario.app.compact((await scenario.app.put(b"other", b"")).header.revision)
            if is_disconnected:
                scenario.cut_operator(-1)

        run = await scenario.revert(before, Run(compact))
        if is_disconnected:
            assert "the oldest available revision is 6. Nothing was changed" in run.error
            assert await scenario.content() == {}
        else:
            assert run.status == 0
            assert len(await scenario.content()) == 2

    in_scenario(test)


@pytest.mark.costly
def test_snapshot_restores_any_of_its_revisions_after_a_compaction() -> None:
    async def test(scenario: Scenario) -> None:
        await scenario.app.put(b"other", b"")
        before = await scenario.fill(3)
        await scenario.app.compact(before)
        at_before = await scenario.content()
        await scenario.app.delete(b"app/000")
        await scenario.app.put(b"app/001", b"newer")
        at_end = await scenario.content()
        snapshot = await scenario.snapshot()
        await scenario.app.delete(b"other")
        await scenario.app.compact(await scenario.lose_prefix())
        run = await scenario.revert(0, snapshot=snapshot)
        assert run.lines[-1].endswith("equals revision 7 of backup.db.")
        assert await scenario.content(prefix=b"") == at_end
        assert (await scenario.revert(before, snapshot=snapshot)).status == 0
        assert await scenario.content() == at_before
        for revision in (before - 1, 8):
            run = await scenario.revert(revision, snapshot=snapshot)
            assert "its oldest available revision is 5, and its latest is 7" in run.error
        damaged = snapshot.replace(b"newer", b"never")
        assert "checksum does not match" in (await scenario.revert(0, snapshot=damaged)).error
        assert "has no checksum" in (await scenario.revert(0, snapshot=snapshot[:-32])).error
        assert await scenario.content() == at_before

    in_scenario(test)


@pytest.mark.parametrize(("permission", "end"), [("READ", b"app0"), ("READWRITE", b"app/001")])
def test_missing_permission_is_named_and_nothing_is_changed(permission: str, end: bytes) -> None:
    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(2)
        await scenario.lose_prefix()
        granted = auth_pb2.Permission(permType=permission, key=PREFIX, range_end=end)
        for method, request in (
            ("UserAdd", rpc.AuthUserAddRequest(name="ann", password="a")),
            ("RoleAdd", rpc.AuthRoleAddRequest(name="some")),
            ("RoleGrantPermission", rpc.AuthRoleGrantPermissionRequest(name="some", perm=granted)),
            ("UserGrantRole", rpc.AuthUserGrantRoleRequest(user="ann", role="some")),
        ):
            await call_unary(scenario.app, f"Auth/{method}", request)
        await enable_auth(scenario.app)
        scenario.login = ("ann", "a")
        run = await scenario.revert(before)
        assert run.status == ERROR
        assert 'needs read and write permission for the prefix "app/". Nothing was changed' in run.error
        scenario.login = LOGIN
        assert "  create 2 keys" in (await scenario.revert(before)).lines

    in_scenario(test)


@pytest.mark.costly
@pytest.mark.usefixtures("small_transactions")
def test_nospace_alarm_stops_the_command_with_the_number_of_written_keys() -> None:
    async def test(scenario: Scenario) -> None:
        before = await scenario.fill(6)
        await scenario.lose_prefix()
        member = (await scenario.app.status()).header.member_id

        async def raise_alarm_first(send: Send) -> TxnResult:
            alarm = rpc.AlarmRequest(action="ACTIVATE", memberID=member, alarm="NOSPACE")
            await call_unary(scenario.app, "Maintenance/Alarm", alarm)
            return await send()

        scenario.once(raise_alarm_first, skip=1)
        run = await scenario.revert(before)
        assert run.status == ERROR
        assert re.search("space exceeded: .*alarm disarm.* has written 4 keys", run.error)
        assert len(await scenario.content()) == 4

    in_scenario(test)


async def write_randomly(scenario: Scenario, rng: random.Random) -> None:
    """Put and delete some of the keys, and one that the target lacks."""
    while True:
        await scenario.sim.sleep(rng.choice([0.001, 0.01, 1.0]))
        key = b"app/%03d" % rng.randrange(0, 41, 4)
        with suppress(TercetError):
            await scenario.app.put(key, b"theirs")
            if rng.random() < 0.5:
                await scenario.app.delete(key)


def assert_nothing_was_overwritten(events: Sequence[Event], reported: Sequence[str], last_run: int) -> None:
    """Check that a restored value follows no other change, unless it was deleted again or reported.

    A run that was interrupted before the revision ``last_run`` may have done neither.
    """
    by_key: dict[bytes, list[Event]] = {}
    for event in events:
        by_key.setdefault(event.kv.key, []).append(event)
    for key, history in by_key.items():
        for position, event in enumerate(history):
            if position and event.kv.value == b"old":
                assert history[position - 1].kind == "delete", history
                if event is history[-1] and event.kv.mod_revision > last_run:
                    assert f'"{key.decode()}"' in reported, history


@pytest.mark.costly
@pytest.mark.usefixtures("small_transactions")
@pytest.mark.parametrize("seed", nightly_except(range(4), [0]))
def test_statements_are_true_under_faults(seed: int) -> None:
    rng = random.Random(seed)

    async def test(scenario: Scenario) -> None:
        keys = [b"app/%03d" % number for number in range(40)]
        before = (await scenario.app.txn(success=[Put(key, b"old") for key in keys])).header.revision
        await scenario.app.delete(keys[0], range_end=keys[30])
        baseline = (await scenario.app.txn(success=[Put(key, b"bad") for key in keys[30:]])).header.revision
        interruption = trio.CancelScope()

        async def restart_leader() -> None:
            await scenario.sim.sleep(rng.uniform(0, 0.01))
            if leader := scenario.cluster.leader():
                scenario.sim.kill(leader)
                await scenario.sim.sleep(1)
                scenario.sim.restart(leader)

        async def with_fault(send: Send) -> TxnResult:
            fault = rng.choice(["lost response", "leader kill", "interruption", "", "", ""])
            if fault == "lost response":
                return await scenario.lose_response(send)
            if fault == "leader kill":
                faults.start_soon(restart_leader)
            result = await send()
            if fault == "interruption":
                interruption.cancel()
            return result

        scenario.around_txn = with_fault
        async with trio.open_nursery() as faults, trio.open_nursery() as writers:
            if seed % 3:
                writers.start_soon(write_randomly, scenario, random.Random(seed))
            for _ in range(20):
                run = Run()
                last_run = (await scenario.app.get(PREFIX)).header.revision
                with trio.CancelScope() as interruption:
                    await scenario.revert(before, run, baseline=baseline)
                if run.status is not None:
                    break
            assert run.status in (0, INCOMPLETE), run.error
            writers.cancel_scope.cancel()

        revision = run.number(r"[Aa]t revision (\d+), ")
        target = await scenario.content(before)
        result = await scenario.content(revision)
        different = {f'"{key.decode()}"' for key in target | result if target.get(key) != result.get(key)}
        previews = [index for index, line in enumerate(run.lines) if line.startswith("To apply")]
        report = [line.replace(":", "").split() for line in run.lines[max(previews, default=0) :]]
        assert {words[1] for words in report if words[0] == "leave"} == different
        uncertain = [words[1] for words in report if words[0] == "check"]
        assert (run.status == 0) == (not different and not uncertain)
        events = [
            event for event in await scenario.events_after(baseline) if event.kv.mod_revision <= revision
        ]
        assert_nothing_was_overwritten(events, uncertain, last_run)
        touched = {f'"{event.kv.key.decode()}"' for event in events if event.kv.value == b"theirs"}
        assert different <= touched

    in_scenario(test, members=3, seed=seed)
