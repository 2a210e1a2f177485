"""Each recipe keeps its guarantees, at whichever step one of its clients is disturbed."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import inf

import pytest
import trio

from tercet import (
    UNFENCED,
    Client,
    Conflict,
    LeaseLost,
    LockHandle,
    OutcomeUnknown,
    StateMachine,
    Transaction,
    command,
)
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.disturbances import (
    TTL,
    Disturbance,
    SweepEnv,
    cancel,
    crash_client,
    crash_leader,
    lose_request,
    lose_response,
    partition_client,
    pause_client,
    sweep_cluster,
)
from tests.support.plugins.tiers import costly, costly_except, nightly, nightly_except


async def let_others_run(env: SweepEnv) -> None:
    async with env.client_paused():
        await env.sim.sleep(0.5)


async def retry_late(env: SweepEnv) -> None:
    """Lose a response, and let the other clients change the keys before the retry."""
    await lose_response(env)
    await let_others_run(env)


#: Enough for a few requests and one retry, but not for a periodic read or the expiry of a lease.
PROMPT_SECONDS = 0.4
#: A recipe hides these from its caller.
TRANSIENT = [retry_late, lose_request, crash_leader]
DISTURBANCES = [*TRANSIENT, cancel, crash_client, pause_client, partition_client]
#: Each is held by one client at a time, once ``prepare`` has run.
BLOCKS: dict[str, Callable[[Client], AbstractAsyncContextManager[LockHandle]]] = {
    "lock": lambda db: db.lock("r", ttl=TTL),
    "election": lambda db: db.election("r").campaign("me", ttl=TTL, wait=20),
    "semaphore": lambda db: db.semaphore("r", 2, ttl=TTL),
    "job": lambda db: unfinished_job(db),
}


@asynccontextmanager
async def unfinished_job(db: Client) -> AsyncIterator[LockHandle]:
    with suppress(InterruptedError):
        async with db.queue("r").take(ttl=TTL) as job:
            yield job
            raise InterruptedError


@asynccontextmanager
async def prepare(env: SweepEnv, recipe: str) -> AsyncIterator[None]:
    """Add the only job, or occupy all slots but one."""
    async with AsyncExitStack() as stack:
        if recipe == "job":
            await env.db.queue("r").put("job")
        if recipe == "semaphore":
            await stack.enter_async_context(env.db.semaphore("r", 2, ttl=60))
        yield


async def compact(env: SweepEnv) -> None:
    await env.db.put("other", "", held=UNFENCED)  # ``prepare`` may hold a semaphore
    await env.rpc.compact(await env.db.put("other", "", held=UNFENCED), physical=True)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("recipe", "disturb"),
    [
        *(("lock", disturb) for disturb in (retry_late, cancel, pause_client)),
        *(
            nightly("lock", disturb)
            for disturb in (lose_request, crash_leader, crash_client, partition_client)
        ),
        ("semaphore", retry_late),
        nightly("election", retry_late),
        *(
            nightly(recipe, disturb)
            for recipe in ("election", "semaphore", "job")
            for disturb in (cancel, partition_client)
        ),
    ],
)
def test_contenders_exclude_each_other_and_all_get_their_turn(recipe: str, disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        holders: dict[str, LockHandle] = {}
        tokens: list[int] = []
        finished: list[str] = []

        async def contend(name: str, db: Client) -> None:
            with suppress(LeaseLost, Conflict):
                async with BLOCKS[recipe](db) as held:
                    held.check()
                    for other, handle in holders.items():  # only a paused body cannot be cancelled in time
                        assert env.sim.host(other).paused and handle.lease.remaining == 0
                    assert held.revision > max(tokens, default=0)
                    tokens.append(held.revision)
                    holders[name] = held
                    try:
                        await (env.outlast_disturbance() if name == "client" else env.sim.sleep(0.2))
                        await db.put("token", str(held.revision), held=held, idempotent=True)
                    finally:
                        del holders[name]
                finished.append(name)

        async with prepare(env, recipe), env.disturbing(disturb):
            with trio.fail_after(1 if disturb is cancel else 3 * TTL):
                env.start("first", partial(contend, "first"))
                await env.until(lambda: holders)
                env.start_client(partial(contend, "client"))
                await env.sim.sleep(0.1)
                env.start("last", partial(contend, "last"))
                await env.wait_exited("first", "client", "last")
        assert {"first", "last"} <= set(finished)
        assert "client" in finished or disturb not in TRANSIENT
        if finished[-1] == "last" and len(tokens) == len(finished):
            assert await env.db.get("token") == str(tokens[-1])
        if disturb in TRANSIENT:  # nobody has lost their place in the queue
            async with env.db.watch(prefix="r/", since=tokens[0] - 1) as events:
                async for event in events:
                    if event.created:
                        assert event.revision == tokens.pop(0)
                    if not tokens:
                        break
        if disturb is cancel:
            assert await env.rpc.leases() == ()

    sweep_cluster(script, steps_min=10)


Program = Callable[[Client], Awaitable[object]]


async def check_wake_up(
    env: SweepEnv, wait: Program, enable: Callable[[], Awaitable[object]], then: Disturbance | None
) -> None:
    """Check that ``wait`` returns promptly after ``enable``, which runs at the step, and not before it."""
    enabled = trio.Event()
    woken = trio.Event()

    async def waiter(db: Client) -> None:
        await wait(db)
        assert enabled.is_set()
        woken.set()

    async def compete(env: SweepEnv) -> None:
        async with env.client_paused():
            enabled.set()
            await enable()
            if then is not None:
                await then(env)

    async with env.disturbing(compete):
        env.start_client(waiter)
        await env.sim.sleep(0.1)
    if not enabled.is_set():
        await compete(env)
    with trio.fail_after(PROMPT_SECONDS):
        await woken.wait()


@pytest.mark.parametrize(
    ("then", "recipe"),
    [
        *((None, recipe) for recipe in ("lock", "job")),
        *(costly(compact, recipe) for recipe in ("lock", "semaphore", "job")),
        costly(None, "election"),
        nightly(None, "semaphore"),
        nightly(compact, "election"),
    ],
)
def test_release_wakes_the_waiter(recipe: str, then: Disturbance | None) -> None:
    async def script(env: SweepEnv) -> None:
        released = trio.Event()

        async def hold(db: Client) -> None:
            async with BLOCKS[recipe](db):
                await released.wait()

        async def release() -> None:
            released.set()
            await env.wait_exited("holder")

        async def acquire(db: Client) -> None:
            async with BLOCKS[recipe](db):
                pass

        async with prepare(env, recipe):
            env.start("holder", hold)
            await env.sim.sleep(0.1)
            await check_wake_up(env, acquire, release, then)

    sweep_cluster(script, steps_min=4)


async def take_job(db: Client) -> None:
    async with db.queue("r").take() as job:
        assert job.value == "job"


async def pass_barrier(db: Client) -> None:
    async with db.barrier("r", 2):
        pass


async def stay_in(block: AbstractAsyncContextManager[object]) -> None:
    async with block:
        await trio.sleep_forever()


async def first_nonempty(states: AsyncIterator[object]) -> None:
    if not await anext(states):
        assert await anext(states)


#: A program that waits, and one that ends its wait.
WAITS: dict[str, tuple[Program, Program]] = {
    "queue": (take_job, lambda db: db.queue("r").put("job")),
    "barrier": (pass_barrier, pass_barrier),
    "views": (lambda db: first_nonempty(db.views(prefix="r/")), lambda db: db.put("r/a", "")),
    "leaders": (
        lambda db: first_nonempty(db.election("r").leaders()),
        lambda db: stay_in(db.election("r").campaign("a")),
    ),
    "registry": (
        lambda db: first_nonempty(db.registry("r").changes()),
        lambda db: stay_in(db.registry("r").register("a")),
    ),
}


@pytest.mark.parametrize("recipe", costly_except(WAITS, ["queue", "views"]))
@pytest.mark.parametrize("then", [None, costly(compact)])
def test_arrival_wakes_the_waiter(recipe: str, then: Disturbance | None) -> None:
    wait, arrive = WAITS[recipe]

    async def script(env: SweepEnv) -> None:
        async def enable() -> None:
            env.start("other", arrive)
            await env.sim.sleep(0.1)

        await check_wake_up(env, wait, enable, then)

    sweep_cluster(script, steps_min=3)


@pytest.mark.parametrize(
    ("recipe", "how", "is_short"),
    [
        ("lock", "delete", False),
        ("lock", "delete", True),
        costly("job", "delete", False),
        *(costly(recipe, "overwrite", False) for recipe in ("lock", "job")),
        *(nightly(recipe, "revoke", False) for recipe in ("lock", "job")),
    ],
)
def test_holder_whose_key_is_taken_stops_and_cannot_write(recipe: str, how: str, is_short: bool) -> None:
    async def script(env: SweepEnv) -> None:
        taken: dict[int, int] = {}  # by fencing token: the revision at which the key was gone

        async def take_key(env: SweepEnv) -> None:
            async with env.client_paused():
                for row in await env.db.range(prefix="r/"):
                    if row.create_revision > began:
                        if how == "delete":
                            await env.db.delete(row.key)
                        elif how == "overwrite":
                            await env.db.put(row.key, "")
                        else:
                            await env.rpc.lease_revoke(row.lease)
                        taken[row.create_revision] = (await env.db.range("r")).revision

        async def hold(db: Client) -> None:
            try:
                async with BLOCKS[recipe](db) as held:
                    was_taken = held.revision in taken
                    if not is_short:  # a short body ends before its watch can report the loss
                        with suppress(Conflict):
                            await db.put("token", str(held.revision), held=held)
                        await env.sim.sleep(PROMPT_SECONDS)
                        assert held.revision not in taken
                assert not was_taken
            except LeaseLost:
                assert taken

        async with prepare(env, recipe):
            began = (await env.db.range("r")).revision
            async with env.disturbing(take_key):
                env.start_client(hold)
                await env.wait_exited("client")
            for write in await env.db.range("token"):
                assert write.mod_revision < taken.get(int(write.value), inf)
            with trio.fail_after(PROMPT_SECONDS):
                async with BLOCKS[recipe](env.db):
                    pass

    sweep_cluster(script, steps_min=6)


@pytest.mark.costly
@pytest.mark.parametrize(
    "disturb",
    nightly_except([*DISTURBANCES, lose_response, let_others_run], [retry_late, cancel, pause_client]),
)
def test_queue_delivers_each_job_until_one_worker_has_finished_it(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        added = {"first"}
        worked = Counter[str]()  # the body has reached its end
        finished = Counter[str]()  # and the block has exited normally

        async def work(db: Client) -> None:
            async with db.queue("r").take(ttl=TTL) as job:
                await db.get("input")
                worked[job.value] += 1
            finished[job.value] += 1

        async def add_and_work(db: Client) -> None:
            with suppress(OutcomeUnknown):
                await db.queue("r").put("second")
                added.add("second")
            with suppress(LeaseLost), trio.move_on_after(TTL):
                await work(db)

        async def other_worker(db: Client) -> None:
            await env.sim.sleep(0.3)
            while True:
                await work(db)

        await env.db.queue("r").put("first")
        env.start("other", other_worker)
        async with env.disturbing(disturb):
            env.start_client(add_and_work)
            await env.wait_exited("client")
        with trio.fail_after(1.5 if disturb is cancel else 2 * TTL):
            while await env.db.range(prefix="r/"):
                await env.sim.sleep(0.5)
        await env.sim.sleep(0.1)
        assert added <= worked.keys()
        assert set(finished.values()) <= {1}
        if disturb in (*TRANSIENT, lose_response, let_others_run):
            assert worked == finished
            may_be_overtaken = disturb in (retry_late, let_others_run, crash_leader)
            assert next(iter(worked)) == "first" or may_be_overtaken

    sweep_cluster(script, steps_min=8)


@pytest.mark.costly
@pytest.mark.parametrize("disturb", nightly_except([*DISTURBANCES, let_others_run], [retry_late, cancel]))
def test_parties_of_a_barrier_enter_and_leave_together(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        rounds: dict[str, int] = {}
        inside: set[str] = set()
        left: set[str] = set()

        async def party(name: str, db: Client) -> None:
            with suppress(LeaseLost):
                async with db.barrier("r", 2, ttl=TTL) as rounds[name]:
                    inside.add(name)
                    try:
                        await env.sim.sleep(0.2 if name == "first" else 0.1)
                    finally:
                        inside.remove(name)
                assert all(rounds[other] != rounds[name] for other in inside)
                left.add(name)

        env.start("first", partial(party, "first"))
        await env.sim.sleep(0.1)
        assert not rounds
        async with env.disturbing(disturb):
            env.start_client(partial(party, "client"))
            await env.sim.sleep(0.2)
            for name in ("third", "fourth"):
                env.start(name, partial(party, name))
            await env.until(lambda: "first" in left and len(left) >= 2)
        if disturb in (*TRANSIENT, let_others_run):
            with trio.fail_after(1):
                await env.until(lambda: len(left) == 4)
            assert list(Counter(rounds.values()).values()) == [2, 2]
        assert max(Counter(rounds.values()).values()) == 2

    sweep_cluster(script, steps_min=8)


async def delete_entries(env: SweepEnv) -> None:
    async with env.client_paused():
        await env.db.delete(prefix="r/")


@pytest.mark.costly
@pytest.mark.parametrize(
    "disturb",
    nightly_except([*DISTURBANCES, delete_entries], [retry_late, cancel, delete_entries]),
)
def test_instance_is_registered_exactly_while_its_block_runs(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        async def register(db: Client) -> None:
            with suppress(LeaseLost):  # only before the body
                async with db.registry("r").register("a", "value", ttl=TTL):
                    has_entered.set()
                    await trio.sleep_forever()

        has_entered = trio.Event()
        async with env.disturbing(disturb):
            env.start_client(register)
            await env.sim.sleep(TTL / 2)
        await env.sim.sleep(PROMPT_SECONDS if disturb is cancel else TTL + 0.6)
        is_running = env.sim.running("client")
        assert is_running or disturb in (cancel, crash_client) or not has_entered.is_set()
        assert await env.db.registry("r").instances() == ({"a": "value"} if is_running else {})

    sweep_cluster(script, steps_min=5)


@pytest.mark.costly
@pytest.mark.parametrize("also", [None, *map(nightly, [lose_response, crash_leader])])
def test_instance_is_registered_only_while_its_check_passes(also: Disturbance | None) -> None:
    async def script(env: SweepEnv) -> None:
        problems: list[str] = []

        async def check() -> bool:
            return not problems

        async def fail_check(env: SweepEnv) -> None:
            problems.append("down")
            if also is not None:
                await also(env)
            # If the revocation is lost too, the entry expires.
            await env.sim.sleep(PROMPT_SECONDS if also is None else 2 * TTL)
            link.extra_latency = 0
            entries = await env.db.range(prefix="r/")
            await env.sim.sleep(0.1)
            assert not entries
            assert (await env.db.range(prefix="r/")).revision == entries.revision
            problems.clear()

        async def register(db: Client) -> None:
            await stay_in(db.registry("r").register("a", ttl=TTL, check=check, interval=0.02, fall=1))

        # A request then takes longer than the interval, so that a check can fail during each one.
        [link] = env.sim.network.links(["client"], ["n1"])
        link.extra_latency = 30_000_000
        async with env.disturbing(fail_check, at=["client send"]):
            env.start_client(register)
            await env.sim.sleep(PROMPT_SECONDS)
        await env.sim.sleep(PROMPT_SECONDS)
        assert await env.db.registry("r").instances() == {"a": ""}

    sweep_cluster(script, steps_min=4)


@pytest.mark.parametrize("disturb", [retry_late, delete_entries, nightly(crash_leader)])
def test_proclaim_changes_only_the_value_of_a_current_leader(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        leaders: list[LockHandle] = []
        proclaimed = trio.Event()
        checked = trio.Event()

        async def lead(db: Client) -> None:
            with suppress(LeaseLost):
                async with db.election("r").campaign("a", ttl=10) as leader:
                    leaders.append(leader)
                    with trio.CancelScope(shield=True):  # as if it had not noticed a loss
                        await env.sim.sleep(0.05)
                        with suppress(Conflict):
                            await leader.proclaim("b")
                            await leader.proclaim("c")
                        proclaimed.set()
                        await checked.wait()

        env.start_client(lead)
        await env.until(lambda: leaders)
        async with env.disturbing(disturb):
            await proclaimed.wait()
        rows = [(row.value, row.create_revision, row.lease) for row in await env.db.range(prefix="r/")]
        checked.set()
        is_deposed = disturb is delete_entries and env.step.event
        assert rows == ([] if is_deposed else [("c", leaders[0].revision, leaders[0].lease.id)])

    sweep_cluster(script, steps_min=3)


@dataclass
class Sold:
    pass


@dataclass
class Restocked:
    pass


class Shop(StateMachine):
    @command
    def sell(self) -> None:
        self.emit(Sold())
        self.emit(Restocked())


@pytest.mark.costly
@pytest.mark.parametrize("disturb", nightly_except(DISTURBANCES, [retry_late, cancel]))
def test_named_subscription_delivers_each_event_until_it_is_acknowledged(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        processed: list[int] = []
        acknowledged: list[int] = []

        async def consume(db: Client) -> None:
            with suppress(LeaseLost, Conflict):
                async with db.subscribe(Shop, Sold, name="r", ttl=TTL) as sales:
                    first, _ = await anext(sales)
                    await db.call(Shop.sell)
                    second, _ = await anext(sales)  # fetched while the first is not acknowledged
                    for number in (first, second):
                        processed.append(number)
                        await sales.acknowledge(number)
                        acknowledged.append(number)

        await env.db.call(Shop.sell)
        async with env.disturbing(disturb, at=["client send"]):
            env.start_client(consume)
            await env.wait_exited("client")
        assert acknowledged == [1, 3] or disturb not in TRANSIENT
        await env.db.call(Shop.sell)
        with trio.fail_after(PROMPT_SECONDS if disturb is cancel else 2 * TTL):
            async with env.db.subscribe(Shop, Sold, name="r") as sales:
                resumed, _ = await anext(sales)
        assert resumed not in acknowledged
        assert set(range(1, resumed, 2)) <= set(processed)

    sweep_cluster(script, steps_min=8, machines=(definition_of(Shop),))


@pytest.mark.costly
@pytest.mark.parametrize("disturb", nightly_except(DISTURBANCES, [retry_late]))
def test_spread_runs_each_key_on_one_node(disturb: Disturbance, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("CRITICAL", "tercet.spread")  # a log record would read the real clock

    async def script(env: SweepEnv) -> None:
        running: dict[tuple[str, str], LockHandle] = {}  # by key and node
        overlaps: list[str] = []  # ``spread`` would catch an assertion of its task

        async def task(node: str, key: str, held: LockHandle) -> None:
            held.check()
            for other_key, other in running:
                if other_key == key and not env.sim.host(other).paused:
                    overlaps.append(key)
            running[key, node] = held
            try:
                await trio.sleep_forever()
            finally:
                del running[key, node]

        async def join(node: str, db: Client) -> None:
            await stay_in(db.spread("r", ["a", "b"], task, node, node=node, ttl=TTL))

        def is_balanced() -> bool:
            nodes = set(filter(env.sim.running, ["first", "client"]))
            return sorted(key for key, _ in running) == ["a", "b"] and {node for _, node in running} == nodes

        env.start("first", partial(join, "first"))
        await env.until(is_balanced)
        async with env.disturbing(disturb):
            env.start_client(partial(join, "client"))
            await env.until(is_balanced)
            await env.sim.sleep(0.1)
        await env.sim.sleep(0.1)
        with trio.fail_after(2 * TTL):
            await env.until(is_balanced)
        assert not overlaps

    sweep_cluster(script, steps_min=6)


async def move_one(transaction: Transaction) -> None:
    source = int(await transaction.get("source") or 0)
    target = int(await transaction.get("target") or 0)
    assert source + target == 0
    transaction.put("source", str(source - 1))
    transaction.put("target", str(target + 1))


async def competing_transaction(env: SweepEnv) -> None:
    async with env.client_paused():
        await env.db.transaction(move_one)


@pytest.mark.parametrize(
    "disturb", costly_except([*TRANSIENT, competing_transaction], [competing_transaction])
)
def test_write_is_applied_once_if_acknowledged_and_otherwise_at_most_once(disturb: Disturbance) -> None:
    async def script(env: SweepEnv) -> None:
        acknowledged = Counter[str]()
        unknown = Counter[str]()

        async def write(db: Client) -> None:
            for key in ("target", "plain", "target"):
                try:
                    await (db.put(key, "") if key == "plain" else db.transaction(move_one))
                    acknowledged[key] += 1
                except OutcomeUnknown:
                    unknown[key] += 1

        async with env.disturbing(disturb):
            env.start_client(write)
            await env.wait_exited("client")
        if disturb is competing_transaction and env.step.event:
            acknowledged["target"] += 1
        versions = {row.key: row.version for row in await env.db.range(prefix="")}
        for key in ("target", "plain"):
            assert 0 <= versions.get(key, 0) - acknowledged[key] <= unknown[key]
        assert await env.db.get("target") == str(versions["target"])

    sweep_cluster(script, steps_min=6)
