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
from .operations import finish, import_request
from .requests import Step, call, expect, export, poll, run_steps, send

__all__ = ["run_failures"]

#: Where a mistake is made, and which. Ending members takes seconds, so only a run's first check does that.
_EXITS: Final = tuple(
    (place, "exit") for place in ("command", "command", "timer", "timer", "upgrade", "item")
)
_MISTAKES: Final = (
    *((place, "timeout") for place in ("command", "timer", "upgrade", "item", "item", "event")),
    ("upgrade", "missing field"), ("upgrade", "ignored field"), ("event", "too large"), ("item", "too large"),
    ("command", "no thread"), ("timer", "no thread"),
)  # fmt: skip
_JOBS: Final = 3
_LEAKED: Final = -1  # written only by code that does not return
_ELECTIONS_SECONDS: Final = 3.0  # in which code can end members until it is given up
_CALL_SECONDS: Final = 6.0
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
        if job.check == self.check:
            self.runs = _LEAKED if _does_harm(job) else self.runs + 1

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

        def job(here: str, number: int = 0) -> Job:
            return Job(check, mistake if (here, number) == (place, 0) else "")

        if check > self.check:
            self.check, self.runs, self.upgrade_mistake = check, 0, job("upgrade").mistake
            self.jobs.clear()
            self.emit(Prepared(check))
            for number in range(_JOBS):
                self.jobs[number] = job("item", number)
                self.emit(job("event", number))
            self.set_timer("removed", 0.3, self.removed)
            self.cancel_timer("run")
            if place == "timer":
                self.set_timer("run", 0.05, self.run, job("timer"))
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
        self.runs = _LEAKED if _does_harm(job) else self.runs + 1
        if job.mistake != "ignored field":
            self.added = self.former_value("missing" if job.mistake == "missing field" else "former")

    @convert(Job, to_version=2)
    @staticmethod
    def count_conversion(old: dict[str, Any]) -> dict[str, Any]:
        """Count a conversion."""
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
    await run_steps(feature, _all_steps)
    if feature.rng.random() < 0.4:
        await _check_stalled_caller(feature)


def _all_steps(rng: Random) -> Iterator[Step | None]:
    for number in count(1):
        check = _Check(number, *rng.choice(_EXITS if number == 1 and rng.random() < 0.7 else _MISTAKES))
        yield check.prepare
        if check.place in ("command", "timer"):
            yield from (check.run, check.count_runs)
        else:
            yield check.export
            request = import_request(check.exported, "fragile_b", rng.randrange(1, 1 << 64))
            yield partial(finish, request=request, rows=check.exported.rows)
            yield check.verify_upgrade if check.place == "upgrade" else check.verify_conversions
        yield None


class _Check:
    """The steps that check one mistake."""

    def __init__(self, number: int, place: str, mistake: str) -> None:
        self.number, self.place, self.mistake = number, place, mistake
        self.exported = rpc.ExportResponse()
        self._last_event = 0
        self._runs: tuple[int, ...] = (0, 1)  # the possible counts
        self._has_called = False
        self._settled_at = 0.0

    async def prepare(self, feature: FeatureClient) -> None:
        self._last_event = await call(feature, FragileA.prepare, self.number, self.place, self.mistake)
        self._settled_at = feature.now + (_ELECTIONS_SECONDS if self.mistake == "exit" else 0.3)

    async def export(self, feature: FeatureClient) -> None:
        self.exported = await export(feature, "fragile_a")

    async def _wait(self, feature: FeatureClient) -> None:
        await feature.clock.sleep(max(0.0, self._settled_at - feature.now))

    async def run(self, feature: FeatureClient) -> None:
        if self.place == "timer":
            await self._wait(feature)
        elif not self._has_called:
            self._has_called = True
            async with feature.context.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
                attempt = partial(OpenClient(client).call, FragileA.run, Job(self.number, self.mistake))
                found = await feature.request("run", attempt, key=self.mistake, client=client)
            self._runs = (0,) if isinstance(found, RpcError) else (1,)

    async def count_runs(self, feature: FeatureClient) -> None:
        runs = await call(feature, FragileA.read)
        feature.check(runs in self._runs, f"a {self.place} ({self.mistake}) has left the count {runs}")

    async def verify_upgrade(self, feature: FeatureClient) -> None:
        """The upgrade has either run completely, or has changed nothing."""
        await self._wait(feature)
        await expect(feature, "List", rpc.ListMachinesRequest())
        always_fails = self.mistake.endswith("field")
        if always_fails and feature.rng.random() < 0.5:  # the leader holds the query for seconds
            async with feature.context.client(request_timeout=_CALL_SECONDS, login=LOGIN) as client:
                found = await send(
                    feature, "Call", rpc.CallRequest(machine="fragile_b", method="read"), client
                )
            is_rejected = isinstance(found, RpcError) and found.code == Status.FAILED_PRECONDITION
            feature.check(is_rejected, f"after a failed upgrade, a query returned {found}")
        state = await expect(feature, "Inspect", rpc.InspectRequest(machine="fragile_b", field="runs"))
        seen, allowed = (state.version, state.fields[0].value), [(1, "0"), (2, "1")]
        text = f"an upgrade ({self.mistake}) has left the version and count {seen}"
        feature.check(seen in (allowed[:1] if always_fails else allowed), text)

    async def verify_conversions(self, feature: FeatureClient) -> None:
        """The other values are converted once. After exits, they may wait for a new release."""

        async def are_converted() -> bool:
            if self.place == "item":
                request = rpc.InspectRequest(machine="fragile_b", field="jobs")
                texts = [one.value for one in (await expect(feature, "Inspect", request)).items]
            else:
                events = rpc.EventsRequest(machine="fragile_b", after=self._last_event - _JOBS)
                texts = [one.data for one in (await expect(feature, "Events", events)).events]
            counts = [json.loads(text)["conversions"] if text else 0 for text in texts]
            feature.check(
                set(counts) <= {0, 1}, f"a conversion ({self.mistake}) has left the counts {counts}"
            )
            return self.mistake == "exit" or counts[1:] == [1] * (_JOBS - 1)

        await self._wait(feature)
        await poll(feature, "the conversion of the other values", are_converted)


async def _check_stalled_caller(feature: FeatureClient) -> None:
    """Fill a member's queues and its memory for responses, and read large results on another connection."""

    def request(method: str, *arguments: object) -> tuple[str, bytes]:
        message = rpc.CallRequest(machine="fragile_a", method=method, arguments=json.dumps(arguments))
        return CALL, message.SerializeToString()

    async def read(text: str) -> None:
        found = await call(feature, FragileA.repeat, text, _RESULT_BYTES)
        feature.check(found == text * _RESULT_BYTES, f"the query for {text!r} returned {found[:20]!r}")

    oversized = request(feature.rng.choice(("repeat", "removed")), "x" * _QUEUED_BYTES, 0)
    exports = [("/tercetpb.Machines/Export", rpc.ExportRequest(machine="fragile_b").SerializeToString())] * 5
    calls = [*exports, *[request("repeat", "x", _RESULT_BYTES)] * 8, request("removed"), oversized]
    data = grpc_without_window(calls, feature.client.metadata)
    first_command = data.index(calls[-2][1])
    with ExitStack() as stack:
        with suppress(OSError), feature.clock.timeout(1.0):
            one = await dial(feature.context.world, feature.rng.choice(feature.context.endpoints))
            stack.callback(one.close)
            for part in (data[:first_command], data[first_command:]):
                await one.send_all(part)
                await feature.clock.sleep(0.05)
        await feature.concurrently(*(partial(read, text) for text in "abcdef"))
