"""Commands, timers, upgrades and conversions that fail, exceed their time limit, or end their member.

Such code must leave no write, and must not keep other values from being converted. The simulator counts how
often it ends a member (``sim.checkers.driver_rules``). As in ``machine-lifecycle``, an import activates the
second release, and each step is idempotent and is repeated until it completes.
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
from tercet.net.config import MemberConfig
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, convert, query
from tercet.net.statemachine.definition import definition_of
from tercet.net.statemachine.table import Table
from tercet.sim.faults.operator import LOGIN
from tercet.sim.faults.slow_work import SMALL_RESPONSE_MEMORY, dial, grpc_without_window
from tercet.sim.world.user_code import HARMS, simulate_harm

from ...workload import feature_workload
from ..base import FeatureClient, OpenClient
from .operations import finish, import_request, random_operation_id
from .requests import Step, call, expect, export, polling_rounds, run_steps, send

__all__ = ["run_failures"]

_JOBS: Final = 3  # table items and events per check; only the first of each can have a mistake
_LEAKED: Final = -1  # written only by code that does not return
_ELECTIONS_SECONDS: Final = 3.0  # in which code can end members until it is given up
# The timeout of a call that the leader may hold for seconds.
_CALL_SECONDS: Final = 6.0
# For the stalled caller: the limit on the requests that a member queues, and the size of a large result.
_QUEUED_BYTES: Final = 30_000
_RESULT_BYTES: Final = 3_000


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


def _does_harm(job: Job) -> bool:
    """Simulate a job's mistake if it harms the member, as a timeout or exit does. Return whether it did."""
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
        if _does_harm(job):
            self.runs = _LEAKED  # the member must discard this write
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
        if check <= self.check:  # a retry, or a late call of an earlier check
            return self.last_event()
        faulty = Job(check, mistake)
        self.check = check
        self.runs = 0
        self.upgrade_mistake = mistake if place == "upgrade" else ""
        self.jobs.clear()
        self.emit(Prepared(check))
        for number in range(_JOBS):  # only the first item or the first event has the mistake
            self.jobs[number] = faulty if place == "item" and number == 0 else Job(check)
            self.emit(faulty if place == "event" and number == 0 else Job(check))
        self.set_timer("removed", 0.3, self.removed)
        self.cancel_timer("run")
        if place == "timer":
            self.set_timer("run", 0.05, self.run, faulty)
        return self.last_event()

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
        """Count a run, and move a field."""
        job = Job(self.check, self.upgrade_mistake)
        # The member must discard ``_LEAKED``, together with the rest of an upgrade that does harm.
        self.runs = _LEAKED if _does_harm(job) else self.runs + 1
        # It is a mistake to ignore the removed field ``former``, and to read a field that never existed.
        if job.mistake != "ignored field":
            self.added = self.former_value("missing" if job.mistake == "missing field" else "former")

    @convert(Job, to_version=2)
    @staticmethod
    def count_conversion(old: dict[str, Any]) -> dict[str, Any]:
        """Count a conversion."""
        # The member must discard each result that has ``_LEAKED``.
        job = Job(**old)
        if job.mistake == "too large":
            return {**old, "mistake": "x" * (MemberConfig().max_request_bytes + 1), "conversions": _LEAKED}
        return {**old, "conversions": _LEAKED if _does_harm(job) else job.conversions + 1}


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
        "net.server.machines.rollout.RETRY_SECONDS": (1,),
        "net.statemachine.requests.QUEUED_BYTES_MAX": (_QUEUED_BYTES,),
        "net.statemachine.rewrite._COUNTED_BATCHES": (16,),  # the default; fewer would not bound the exits
    },
)
async def run_failures(feature: FeatureClient) -> None:
    """Check one mistake, or continue an earlier attempt to do so."""
    # ``run_steps`` remembers the current step, so an interrupted check continues in the next iteration.
    await run_steps(feature, _all_steps)
    if feature.rng.random() < 0.4:
        await _check_stalled_caller(feature)


#: Pairs of the code that makes a mistake, and the mistake. "item" and "event" stand for the conversion of a
#: table item and of an event. Ending members takes seconds, so only a run's first check uses ``_EXITS``.
_EXITS: Final = (
    ("command", "exit"),
    ("command", "exit"),
    ("timer", "exit"),
    ("timer", "exit"),
    ("upgrade", "exit"),
    ("item", "exit"),
)
_MISTAKES: Final = (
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
    """Yield the steps of one check after another, for ``run_steps``.

    A check plants one mistake, such as a timeout, in one place of the state machine's code, such as a timer.
    None marks the end of a check, and of the workload's iteration.
    """
    for number in count(1):
        ends_members = number == 1 and rng.random() < 0.7
        place, mistake = rng.choice(_EXITS if ends_members else _MISTAKES)
        check = _Check(number, place, mistake)
        yield check.prepare
        if place in ("command", "timer"):
            yield check.trigger
            yield check.verify_run_count
        else:  # an import into the second release runs the upgrade and the conversions
            yield check.export
            request = import_request(check.exported, "fragile_b", random_operation_id(rng))
            yield partial(finish, request=request, rows=check.exported.rows)
            yield check.verify_upgrade if place == "upgrade" else check.verify_conversions
        yield None


class _Check:
    """The steps that check one mistake.

    ``FragileA`` and ``FragileB`` are two releases of a state machine, whose code makes the mistake that its
    state names. Importing the state of the first into the second runs the upgrade and the conversions. The
    mistake "exit" ends the member's process. A step is repeated if its outcome is unknown.
    """

    def __init__(self, number: int, place: str, mistake: str) -> None:
        self.number = number  # counts the checks of a run from 1
        self.place = place  # the code that makes the mistake; see ``_MISTAKES``
        self.mistake = mistake
        self.exported = rpc.ExportResponse()  # the first release's state, after ``export``
        self._last_event = 0  # the number of the last event that ``prepare`` has emitted
        self._possible_runs: tuple[int, ...] = (0, 1)  # of the command or timer
        self._has_called = False  # the command is not idempotent, so a repeated step must not call it again
        self._settled_at = 0.0  # the time by which the mistake should have had its effects

    async def prepare(self, feature: FeatureClient) -> None:
        """Store the mistake in the state of the first release."""
        self._last_event = await call(feature, FragileA.prepare, self.number, self.place, self.mistake)
        settle_seconds = _ELECTIONS_SECONDS if self.mistake == "exit" else 0.3
        self._settled_at = feature.now + settle_seconds

    async def export(self, feature: FeatureClient) -> None:
        self.exported = await export(feature, "fragile_a")

    async def _wait_until_settled(self, feature: FeatureClient) -> None:
        await feature.clock.sleep(max(0.0, self._settled_at - feature.now))

    async def trigger(self, feature: FeatureClient) -> None:
        """Wait for the faulty timer, or call the faulty command once."""
        if self.place == "timer":
            await self._wait_until_settled(feature)
        elif not self._has_called:
            self._has_called = True
            # The leader may hold the call for seconds, so this needs a client with a long timeout.
            async with feature.context.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
                attempt = partial(OpenClient(client).call, FragileA.run, Job(self.number, self.mistake))
                outcome = await feature.request("run", attempt, key=self.mistake, client=client)
            # After an unknown outcome, ``request`` has raised, and both 0 and 1 remain possible.
            self._possible_runs = (0,) if isinstance(outcome, RpcError) else (1,)

    async def verify_run_count(self, feature: FeatureClient) -> None:
        """Check that a failed command or timer has left no write, and a successful one exactly one."""
        runs = await call(feature, FragileA.read)
        text = f"a {self.place} ({self.mistake}) has left the count {runs}"
        feature.check(runs in self._possible_runs, text)

    async def verify_upgrade(self, feature: FeatureClient) -> None:
        """Check that the upgrade has either run completely, or has changed nothing."""
        await self._wait_until_settled(feature)
        # Listing the state machines must work, even if the upgrade of one of them fails.
        await expect(feature, "List", rpc.ListMachinesRequest())
        always_fails = self.mistake in ("missing field", "ignored field")
        if always_fails and feature.rng.random() < 0.5:
            await _check_query_is_rejected(feature)
        state = await expect(feature, "Inspect", rpc.InspectRequest(machine="fragile_b", field="runs"))
        # ``upgrade`` increments the field ``runs``, which ``Inspect`` shows as JSON.
        runs_json = state.fields[0].value
        is_unchanged = state.version == 1 and runs_json == "0"
        is_upgraded = state.version == 2 and runs_json == "1"
        text = f"an upgrade ({self.mistake}) has left the version and count {(state.version, runs_json)}"
        feature.check(is_unchanged or (is_upgraded and not always_fails), text)

    async def verify_conversions(self, feature: FeatureClient) -> None:
        """Check that the values without the mistake are converted exactly once."""
        await self._wait_until_settled(feature)
        async for _ in polling_rounds(feature, "the conversion of the other values"):
            conversions_per_value = await self._conversion_counts(feature)
            text = f"a conversion ({self.mistake}) has left the counts {conversions_per_value}"
            feature.check(set(conversions_per_value) <= {0, 1}, text)
            if self.mistake == "exit":  # after a conversion has ended members, all may wait for a new release
                return
            without_mistake = conversions_per_value[1:]  # only the first value has the mistake
            are_all_present = len(conversions_per_value) == _JOBS
            if are_all_present and all(conversions == 1 for conversions in without_mistake):
                return

    async def _conversion_counts(self, feature: FeatureClient) -> list[int]:
        """Return how often each of this check's table items or events has been converted."""
        if self.place == "item":
            state = await expect(feature, "Inspect", rpc.InspectRequest(machine="fragile_b", field="jobs"))
            jobs = [item.value for item in state.items]
        else:
            # The events of this check are the last ``_JOBS`` that ``prepare`` has emitted.
            request = rpc.EventsRequest(machine="fragile_b", after=self._last_event - _JOBS)
            response = await expect(feature, "Events", request)
            jobs = [event.data for event in response.events]
        # A value whose conversion fails has no JSON.
        return [json.loads(job)["conversions"] if job else 0 for job in jobs]


async def _check_query_is_rejected(feature: FeatureClient) -> None:
    """Check that the second release serves no query while its upgrade fails."""
    request = rpc.CallRequest(machine="fragile_b", method="read")
    # The leader holds the query for seconds, so this needs a client with a long timeout.
    async with feature.context.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
        response = await send(feature, "Call", request, client)
    is_rejected = isinstance(response, RpcError) and response.code == Status.FAILED_PRECONDITION
    feature.check(is_rejected, f"after a failed upgrade, a query returned {response}")


async def _check_stalled_caller(feature: FeatureClient) -> None:
    """Check that a caller that never reads its responses does not keep others from getting large results."""
    writes = _stalled_caller_writes(feature)
    with ExitStack() as stack:  # keeps the stalled connection open during the queries
        # Faults may keep the stalled caller from connecting or sending. The queries must succeed either way.
        with suppress(OSError), feature.clock.timeout(1.0):
            endpoint = feature.rng.choice(feature.context.endpoints)
            connection = await dial(feature.context.world, endpoint)
            stack.callback(connection.close)
            for data in writes:
                await connection.send_all(data)
                # Let the member handle the first part before the second one arrives.
                await feature.clock.sleep(0.05)
        other_callers = [partial(_check_large_result, feature, letter) for letter in "abcdef"]
        await feature.concurrently(*other_callers)


async def _check_large_result(feature: FeatureClient, letter: str) -> None:
    """Query a long repetition of a letter, and check the result."""
    result = await call(feature, FragileA.repeat, letter, _RESULT_BYTES)
    feature.check(result == letter * _RESULT_BYTES, f"the query for {letter!r} returned {result[:20]!r}")


def _encode_call(method: str, **arguments: object) -> bytes:
    """Return an encoded request for a method of ``FragileA``, which passes the arguments by position."""
    arguments_json = json.dumps(list(arguments.values()))
    return rpc.CallRequest(machine="fragile_a", method=method, arguments=arguments_json).SerializeToString()


def _stalled_caller_writes(feature: FeatureClient) -> tuple[bytes, bytes]:
    """Return the bytes of a gRPC connection that grants no flow-control window for responses, in two parts.

    The reads of the first part fill a member's memory for responses. The second part has a command, and a
    request that is too large for the member's queue.
    """
    export_request = rpc.ExportRequest(machine="fragile_b").SerializeToString()
    # ``repeat`` is a query that returns its text many times, and ``removed`` a command that does nothing.
    large_query = _encode_call("repeat", text="x", times=_RESULT_BYTES)
    small_command = _encode_call("removed")
    query_or_command = feature.rng.choice(("repeat", "removed"))
    oversized = _encode_call(query_or_command, text="x" * _QUEUED_BYTES, times=0)
    calls = [("/tercetpb.Machines/Export", export_request)] * 5
    calls += [(CALL, large_query)] * 8
    calls += [(CALL, small_command), (CALL, oversized)]
    data = grpc_without_window(calls, feature.client.metadata)
    # Split the bytes at the command's message, so that the member cannot handle it with the first part.
    command_offset = data.index(small_command)
    return data[:command_offset], data[command_offset:]
