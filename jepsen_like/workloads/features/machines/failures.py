"""Commands, timers, upgrades and conversions that fail, exceed their time limit, or end their member.

Such code must leave no write, and must not keep other values from being converted. A *check* is one numbered
test of one such mistake. If ``_try_to_harm_member`` returns True, the simulator treats the running code as
interrupted once it returns, so the member must discard its writes. ``sim.checkers.driver_rules`` counts the
exits of members.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.batcher import CALL
from tercet.net.config.member_config import MemberConfig
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.declare import command, convert, query
from tercet.net.statemachine.rows.table import Table
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN
from tercet.sim.faults.slow_work import SMALL_RESPONSE_MEMORY, dial, grpc_without_window
from tercet.sim.world.user_code import HARMS, simulate_harm

from ...workload import feature_workload
from ..base import FeatureClient, OpenClient
from .operations import complete_operation, import_request, random_operation_id
from .requests import (
    END_OF_ITERATION,
    Step,
    call,
    expect_ok,
    export,
    poll_until_timeout,
    run_resumable_steps,
    send_allowing_rejection,
)

_JOBS_PER_CHECK: Final = 3  # as table items and as events; only the first of each can have a mistake
_MUST_BE_DISCARDED: Final = -1  # the count that faulty code writes; it must never reach the state
#: Enough for faulty code to end one leader after another, until the cluster stops running it.
_SETTLE_SECONDS_AFTER_EXIT: Final = 3.0
# The timeout of a call that the leader may hold for seconds.
_LONG_CALL_TIMEOUT_SECONDS: Final = 6.0
# For the stalled caller: the limit on the requests that a member queues, and the size of a large result.
_QUEUED_BYTES_MAX: Final = 30_000
_LARGE_RESULT_BYTES: Final = 3_000


@dataclass
class Job:
    """A value that names the mistake which its handler makes; "" for none."""

    check: int = 0
    mistake: str = ""
    conversions: int = 0


@dataclass
class Prepared:
    """An event that needs no conversion."""

    check: int


def _try_to_harm_member(job: Job) -> bool:
    """Simulate the job's mistake if it is one that harms the member, such as a timeout or an exit.

    Returns:
        Whether the harm takes place, which requires a simulated member and the fault ``harmful-calls``. Even
        then, this function returns, and the method that called it runs to its end. The simulator then acts as
        if that method had been interrupted, so the member must discard its writes.
    """
    return job.mistake in HARMS and simulate_harm(job.mistake, job.check)


class _Fragile(StateMachine):
    """What both releases have."""

    check: int = 0
    runs: int = 0  # of the command, the timer or the upgrade of this check
    upgrade_mistake: str = ""
    jobs: Table[int, Job]
    events = (Prepared, Job)

    @command
    def run(self, job: Job) -> None:
        """Count a run, unless it belongs to an earlier check."""
        if job.check != self.check:
            return
        # The job may simulate a timeout or an exit. The member must then discard the writes of this command,
        # so write a count that no query may ever return.
        if _try_to_harm_member(job):
            self.runs = _MUST_BE_DISCARDED
        else:
            self.runs += 1

    @query
    def read(self) -> int:
        """Return the number of runs."""
        return self.runs


class FragileA(_Fragile):
    """The first release."""

    former: int = 0

    @command
    def prepare(self, check: int, place: str, mistake: str) -> int:
        """Replace the state, and return the number of the last event."""
        # This sets up the check with the number ``check``, in which some code must make a ``mistake``, such
        # as exceeding its time limit. ``place`` names that code: "command", "timer", "upgrade", or the
        # conversion of an "item" or an "event". A command gets its mistake later, as an argument of ``run``.
        if check <= self.check:  # a retry, or a late call of an earlier check
            return self.last_event()
        self.check = check
        self.runs = 0
        self.upgrade_mistake = mistake if place == "upgrade" else ""
        faulty = Job(check, mistake)
        self._replace_jobs(place, faulty)
        self._replace_timers(place, faulty)
        return self.last_event()

    def _replace_jobs(self, place: str, faulty: Job) -> None:
        """Store and emit new jobs. The first item or event is ``faulty`` if ``place`` names it."""
        # ``place`` names the code that makes the mistake. "item" is the conversion of a table item, and
        # "event" that of an event. With any other place, all jobs are harmless.
        self.jobs.clear()
        self.emit(Prepared(self.check))  # unlike the jobs, this event needs no conversion
        for number in range(_JOBS_PER_CHECK):
            is_first = number == 0
            self.jobs[number] = faulty if is_first and place == "item" else Job(self.check)
            self.emit(faulty if is_first and place == "event" else Job(self.check))

    def _replace_timers(self, place: str, faulty: Job) -> None:
        """Set a harmless timer and, if ``place`` is "timer", one that runs the ``faulty`` job."""
        # The second release lacks the command ``removed``. If it is deployed within these 0.3 s, the cluster
        # must cope with a timer that has no command.
        self.set_timer("removed", 0.3, self.removed)
        self.cancel_timer("run")  # that of an earlier check
        if place == "timer":
            self.set_timer("run", 0.05, self.run, faulty)

    @command
    def removed(self) -> None:
        """Do nothing. The second release lacks this command, and may inherit its timer."""

    @query
    def repeat(self, text: str, times: int) -> str:
        """Return a result of any size."""
        return text * times


class FragileB(_Fragile, version=2):
    """The second release."""

    added: int = 0

    def upgrade(self, version: int) -> None:
        """Count a run and move the removed field ``former`` to ``added``, or make the planted mistake."""
        job = Job(self.check, self.upgrade_mistake)
        # The workload has chosen a mistake for this upgrade. One such as a timeout or an exit is only
        # simulated, so the code goes on. It then writes a marker, which the member must never commit.
        if _try_to_harm_member(job):
            self.runs = _MUST_BE_DISCARDED
        else:
            self.runs += 1

        if job.mistake == "ignored field":
            pass  # Tercet must reject an upgrade that does not read a removed field
        elif job.mistake == "missing field":
            self.added = self.former_value("missing")  # fails, because no such field has ever existed
        else:
            self.added = self.former_value("former")

    @convert(Job, to_version=2)
    @staticmethod
    def count_conversion(old: dict[str, Any]) -> dict[str, Any]:
        """Convert a job by incrementing its count of conversions, or make the mistake that it names."""
        job = Job(**old)
        if job.mistake == "too large":
            oversized_text = "x" * (MemberConfig().max_request_bytes + 1)
            return {**old, "mistake": oversized_text, "conversions": _MUST_BE_DISCARDED}
        if _try_to_harm_member(job):
            return {**old, "conversions": _MUST_BE_DISCARDED}
        return {**old, "conversions": job.conversions + 1}


@feature_workload(
    "machine-failures",
    checks="failed user code",
    gateway=False,
    pause_ms=100,
    summary=(
        "A command, timer, upgrade or conversion that fails, is interrupted or ends its member leaves no "
        "write. A caller that does not read its results delays no other."
    ),
    options={"machines": (definition_of(FragileA), definition_of(FragileB))},
    faults={"harmful-calls": 0},
    knobs={
        **{knob: (value,) for knob, value in SMALL_RESPONSE_MEMORY.items()},
        "election_timeout_ms": (500,),
        "rollout.retry_seconds": (1,),
        "calls.queued_bytes_max": (_QUEUED_BYTES_MAX,),
    },
)
async def run_failures(feature: FeatureClient) -> None:
    """Make a state machine's code fail in one random way, and check that it leaves no write behind.

    If a fault has interrupted that check in the previous iteration, this continues it instead.

    Some iterations also check that a caller that never reads its responses does not block other callers.
    """
    feature.involve(ObjectId.machine(FragileA.machine_name), ObjectId.machine(FragileB.machine_name))
    await run_resumable_steps(feature, _all_steps)
    if feature.rng.random() < 0.4:
        await _check_stalled_caller(feature)


_SETTLE_SECONDS: Final = 0.3  # enough for a mistake that ends no member to have its effects
#: The mistakes that fail an upgrade in every run. The others need the simulator's fault ``harmful-calls``.
_MISTAKES_THAT_ALWAYS_FAIL_UPGRADES: Final = ("missing field", "ignored field")
#: Pairs of the code that makes a mistake, and the mistake. "item" and "event" stand for the conversion of a
#: table item and of an event. A fatal mistake ends the member's process.
_FATAL_MISTAKES: Final = (
    ("command", "exit"),
    ("command", "exit"),
    ("timer", "exit"),
    ("timer", "exit"),
    ("upgrade", "exit"),
    ("item", "exit"),
)
_NONFATAL_MISTAKES: Final = (
    ("command", "timeout"),
    ("timer", "timeout"),
    ("upgrade", "timeout"),
    ("item", "timeout"),
    ("item", "timeout"),
    ("event", "timeout"),
    ("upgrade", "missing field"),
    ("upgrade", "ignored field"),
    ("event", "too large"),
    ("item", "too large"),
    ("command", "no thread"),
    ("timer", "no thread"),
)


def _all_steps(rng: Random) -> Iterator[Step | None]:
    """Yield the steps of an endless series of checks, with one check per iteration.

    A check plants its mistake in one place, such as a timer, makes that code run, and verifies the state.
    """
    for number in count(1):
        # A mistake that ends the members' processes takes seconds, so only the first check may choose one.
        is_fatal = number == 1 and rng.random() < 0.7
        place, mistake = rng.choice(_FATAL_MISTAKES if is_fatal else _NONFATAL_MISTAKES)
        check = _MistakeCheck(number, place, mistake)
        yield check.plant_mistake
        if place == "command":
            yield check.call_faulty_command
            yield check.verify_run_count
        elif place == "timer":
            yield check.wait_for_mistake_to_take_effect  # the timer fires by itself
            yield check.verify_run_count
        elif place == "upgrade":
            yield from _steps_to_activate_second_release(check, rng)
            yield check.verify_upgrade
        else:  # the conversion of an "item" or an "event"
            yield from _steps_to_activate_second_release(check, rng)
            yield check.verify_conversions
        yield END_OF_ITERATION


def _steps_to_activate_second_release(check: _MistakeCheck, rng: Random) -> Iterator[Step]:
    """Yield the steps that import the state into the second release, so that it is upgraded and converted."""
    yield check.export_first_release
    # The caller resumes this generator only after that step has completed, so ``exported`` is set now.
    request = import_request(check.exported, "fragile_b", random_operation_id(rng))
    yield partial(complete_operation, request=request, rows=check.exported.rows)


class _MistakeCheck:
    """The steps that check one mistake. A step is repeated if its outcome is unknown.

    ``FragileA`` and ``FragileB`` are two releases of a state machine, whose code makes the mistake that its
    state names. The code counts its runs and conversions in the state, and faulty code writes
    ``_MUST_BE_DISCARDED`` as that count. The mistake "exit" ends the member's process. A timeout or an exit
    is simulated only while the fault ``harmful-calls`` is active, so such code may also succeed.
    """

    def __init__(self, number: int, place: str, mistake: str) -> None:
        self.number = number  # the number of this check; a run's first check is 1
        self.place = place  # the code that makes the mistake; for example, "timer"
        self.mistake = mistake  # what that code does wrong on purpose; for example, "timeout" or "exit"
        self.exported = rpc.ExportResponse()  # the first release's state, after ``export_first_release``
        self._last_event = 0  # the number of the last event that ``plant_mistake`` has emitted
        self._possible_run_counts: tuple[int, ...] = (0, 1)  # how often that code may have succeeded
        self._has_sent_command = False
        self._effects_expected_by = 0.0  # the virtual time by which the mistake should have happened

    async def plant_mistake(self, feature: FeatureClient) -> None:
        """Reset the state of the first release, and store in it which code must make which mistake."""
        self._last_event = await call(feature, FragileA.prepare, self.number, self.place, self.mistake)
        settle_seconds = _SETTLE_SECONDS_AFTER_EXIT if self.mistake == "exit" else _SETTLE_SECONDS
        self._effects_expected_by = feature.now + settle_seconds

    async def export_first_release(self, feature: FeatureClient) -> None:
        """Read the state of the first release into ``exported``."""
        self.exported = await export(feature, "fragile_a")

    async def wait_for_mistake_to_take_effect(self, feature: FeatureClient) -> None:
        """Sleep until the mistake has had enough time to take effect."""
        await feature.clock.sleep(max(0.0, self._effects_expected_by - feature.now))

    async def call_faulty_command(self, feature: FeatureClient) -> None:
        """Call the command that makes the mistake, and learn from its outcome whether it has run.

        This prepares ``verify_run_count``, which tests that a failed command leaves no write.
        """
        if self._has_sent_command:
            # This step is being repeated after an unknown outcome. The command is not idempotent, so it must
            # not be sent again.
            return
        self._has_sent_command = True
        # The leader may hold the call for seconds, so this needs a client with a long timeout.
        async with feature.context.client(request_timeout=_LONG_CALL_TIMEOUT_SECONDS, login=LOGIN) as client:
            attempt = partial(OpenClient(client).call, FragileA.run, Job(self.number, self.mistake))
            # If the outcome is unknown, this raises, and both 0 and 1 runs remain possible.
            outcome = await feature.request("run", attempt, key=self.mistake, client=client)
        was_rejected = isinstance(outcome, RpcError)
        self._possible_run_counts = (0,) if was_rejected else (1,)

    async def verify_run_count(self, feature: FeatureClient) -> None:
        """Check that a failed command or timer has left no write, and a successful one exactly one."""
        runs = await call(feature, FragileA.read)
        text = f"a {self.place} ({self.mistake}) has left the count {runs}"
        feature.check(runs in self._possible_run_counts, text)

    async def verify_upgrade(self, feature: FeatureClient) -> None:
        """Check that an upgrade with a deliberate mistake is atomic, and which requests work after it."""
        await self.wait_for_mistake_to_take_effect(feature)
        # Listing the state machines must work, even if the upgrade of one of them fails.
        await expect_ok(feature, "List", rpc.ListMachinesRequest())
        # A mistake in a field always fails the upgrade. A timeout or an exit happens only while the simulator
        # injects that fault, so such an upgrade may also succeed.
        must_fail = self.mistake in _MISTAKES_THAT_ALWAYS_FAIL_UPGRADES
        # The rejection of a query takes several seconds, so check it only half of the time.
        if must_fail and feature.rng.random() < 0.5:
            await _check_query_is_rejected(feature)
        await self._check_upgrade_is_atomic(feature, must_fail=must_fail)

    async def _check_upgrade_is_atomic(self, feature: FeatureClient, *, must_fail: bool) -> None:
        """Check that the upgrade has changed nothing or, unless it ``must_fail``, has run completely.

        The imported state has version 1 and a count of 0 runs. A complete upgrade makes these 2 and 1.
        """
        # Unlike a query, ``Inspect`` can read a state whose upgrade fails.
        state = await expect_ok(feature, "Inspect", rpc.InspectRequest(machine="fragile_b", field="runs"))
        runs_json = state.fields[0].value
        is_unchanged = state.version == 1 and runs_json == "0"
        is_upgraded = state.version == 2 and runs_json == "1"
        text = f"an upgrade ({self.mistake}) has left the version and count {(state.version, runs_json)}"
        feature.check(is_unchanged or (is_upgraded and not must_fail), text)

    async def verify_conversions(self, feature: FeatureClient) -> None:
        """Check that a value whose conversion fails does not keep the other values from being converted.

        Only the first value has the mistake. Each value counts its conversions. The count is 0 before the
        leader converts the value in the background, and must be 1 afterwards.
        """
        await self.wait_for_mistake_to_take_effect(feature)
        async for _ in poll_until_timeout(feature, waiting_for="the conversion of the other values"):
            counts = await self._conversion_counts(feature)
            text = f"a conversion ({self.mistake}) has left the counts {counts}"
            feature.check(set(counts) <= {0, 1}, text)
            if self.mistake == "exit":
                # If a conversion keeps ending members, the leader gives up the whole background conversion
                # until the code changes. The other values may then never be converted.
                return
            counts_without_mistake = counts[1:]
            each_converted_once = [1] * (_JOBS_PER_CHECK - 1)
            if counts_without_mistake == each_converted_once:
                return

    async def _conversion_counts(self, feature: FeatureClient) -> list[int]:
        """Return how often each job of this check has been converted. A job counts that itself.

        The jobs are table items or events, depending on which of the two conversions has the mistake.
        """
        if self.place == "item":
            state = await expect_ok(feature, "Inspect", rpc.InspectRequest(machine="fragile_b", field="jobs"))
            jobs = [item.value for item in state.items]
        else:
            # The jobs are the last events that ``plant_mistake`` has emitted.
            request = rpc.EventsRequest(machine="fragile_b", after=self._last_event - _JOBS_PER_CHECK)
            response = await expect_ok(feature, "Events", request)
            jobs = [event.data for event in response.events]
        # For a value whose conversion fails, the response has an empty string instead of JSON. Such a value
        # counts as not converted.
        return [json.loads(job)["conversions"] if job else 0 for job in jobs]


async def _check_query_is_rejected(feature: FeatureClient) -> None:
    """Check that the second release serves no query while its upgrade fails."""
    request = rpc.CallRequest(machine="fragile_b", method="read")
    # While a class is not active, the leader keeps its calls waiting for some seconds before it rejects them.
    # So this needs a client with a long timeout.
    async with feature.context.client(request_timeout=_LONG_CALL_TIMEOUT_SECONDS, login=LOGIN) as client:
        response = await send_allowing_rejection(feature, "Call", request, client)
    is_rejected = isinstance(response, RpcError) and response.code == Status.FAILED_PRECONDITION
    feature.check(is_rejected, f"after a failed upgrade, a query returned {response}")


async def _check_stalled_caller(feature: FeatureClient) -> None:
    """Check that a caller that never reads its responses does not keep others from getting large results.

    The stalled caller fills its share of a member's memory for responses. While its connection is still
    open, six other callers each request a large result, and all of them must get it.
    """
    with ExitStack() as open_connections:
        await _connect_stalled_caller(feature, open_connections)
        other_callers = [partial(_check_large_result, feature, letter) for letter in "abcdef"]
        await feature.concurrently(*other_callers)


async def _connect_stalled_caller(feature: FeatureClient, open_connections: ExitStack) -> None:
    """Connect to a random member, and send it requests whose responses this caller never reads.

    The responses need more space than the member may buffer for one connection. The connection stays open
    until ``open_connections`` exits, so the member must hold them while it serves other callers.
    """
    writes = _stalled_caller_writes(feature)
    # Faults may keep this caller from connecting or sending. The other callers must succeed either way.
    with suppress(OSError), feature.clock.timeout(1.0):
        endpoint = feature.rng.choice(feature.context.endpoints)
        connection = await dial(feature.context.world, endpoint)
        open_connections.callback(connection.close)
        for data in writes:
            await connection.send_all(data)
            # Let the member handle these requests before the next ones arrive.
            await feature.clock.sleep(0.05)


async def _check_large_result(feature: FeatureClient, letter: str) -> None:
    """Check that a query gets its complete, large result while a stalled caller occupies memory."""
    result = await call(feature, FragileA.repeat, letter, _LARGE_RESULT_BYTES)
    feature.check(
        result == letter * _LARGE_RESULT_BYTES, f"the query for {letter!r} returned {result[:20]!r}"
    )


def _encode_call(method: str, **arguments: object) -> bytes:
    """Return an encoded request for a method of ``FragileA``, which passes the arguments by position."""
    arguments_json = json.dumps(list(arguments.values()))
    return rpc.CallRequest(machine="fragile_a", method=method, arguments=arguments_json).SerializeToString()


def _stalled_caller_writes(feature: FeatureClient) -> tuple[bytes, bytes]:
    """Return the bytes that a stalled caller sends: a gRPC client that accepts no response data.

    Returns:
        Two consecutive parts. The first has reads whose responses fill the memory that a member allows one
        connection. The second has two calls that the member must handle in that state.
    """
    small_command = _encode_call("removed")  # the command with this name does nothing
    later_calls = [(CALL, small_command), (CALL, _call_too_large_to_queue(feature.rng))]
    data = grpc_without_window(_reads_that_fill_response_memory() + later_calls, feature.client.metadata)
    # Cut just before the message of the first later call, so that neither call can run without part two.
    cut = data.index(small_command)
    return data[:cut], data[cut:]


def _reads_that_fill_response_memory() -> list[tuple[str, bytes]]:
    """Return the RPC path and the request of reads whose responses exceed the memory of one connection.

    This workload lowers that memory to 12,000 bytes. The queries alone return twice as much, so the exact
    counts do not matter. The exports add responses that the member streams.
    """
    export_request = rpc.ExportRequest(machine="fragile_b").SerializeToString()
    large_query = _encode_call("repeat", text="x", times=_LARGE_RESULT_BYTES)
    exports = [("/tercetpb.Machines/Export", export_request)] * 5
    queries = [(CALL, large_query)] * 8
    return exports + queries


def _call_too_large_to_queue(rng: Random) -> bytes:
    """Return an encoded call that alone exceeds a member's queue for queries, or its queue for commands."""
    query_or_command = rng.choice(("repeat", "removed"))
    return _encode_call(query_or_command, text="x" * _QUEUED_BYTES_MAX, times=0)
