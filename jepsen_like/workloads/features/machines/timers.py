"""Check timers whose commands fail, an operator's changes of timers, and ``ResetTime``."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine import timers
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query

from ..base import FeatureClient
from .requests import TIME_WAS_RESET, call, expect, inspect_all, polling_rounds, retry, unique_number

__all__ = ["Bell", "check_timers"]

_NEVER: Final = 1e9  # seconds
_DELAYS: Final = {  # by kind of timer; ``Bell.ring`` shows what each kind does when it fires
    "rejected": 0.0,
    "plain": 0.0,
    "repeating": 0.0,
    "broken": 0.01,
    "far": _NEVER,
    "last": _NEVER,
}


class Bell(StateMachine):
    """Has the timers of one check at a time, and ignores the late calls of earlier checks."""

    check: int = 0
    armed_at: float = 0.0
    is_repaired: bool = False
    rung: list[str]

    @command
    def arm(self, check: int) -> float:
        """Replace all timers, and return the time at which they were set."""
        if check > self.check:
            for kind, delay in _DELAYS.items():
                self.cancel_timer(_name(self.check, kind))
                self.set_timer(_name(check, kind), delay, self.ring, kind)
            self.set_timer("cancelled", 0, self.ring, "cancelled")
            was_set = self.cancel_timer("cancelled")
            was_still_set = self.cancel_timer("cancelled")
            assert was_set and not was_still_set
            self.check = check
            self.armed_at = self.now()
            self.is_repaired = False
            self.rung = []
        return self.armed_at

    @command
    def ring(self, kind: str) -> None:
        """Record a timer, and then fail or set it again, depending on its kind."""
        self.rung.append(kind)
        if kind == "rejected":
            raise Rejected(kind)
        if kind == "broken" and not self.is_repaired:
            raise ValueError(kind)
        if kind == "repeating":
            self.set_timer(_name(self.check, kind), 0, self.ring, "repeated")

    @command
    def repair(self, check: int) -> float:
        """Let the broken timer succeed, and return the time."""
        is_current_check = check == self.check
        self.is_repaired = self.is_repaired or is_current_check
        return self.now()

    @query
    def read(self) -> list[str]:
        """Return the kinds of the timers that have succeeded."""
        return sorted(self.rung)


def _name(check: int, kind: str) -> str:
    """Return the name of a timer. In odd checks, it is so long that the key of its row is a hash."""
    padding = "-" * 64 if check % 2 == 1 else ""
    return f"{padding}{check}/{kind}"


_BACKOFF_SECONDS: Final = 0.5  # each failure of a timer delays its next attempt by at least this
_ROUNDING_SECONDS: Final = 0.002  # ``Inspect`` shows due times in whole milliseconds


async def check_timers(feature: FeatureClient) -> None:
    """Set the timers of a new check. The deferred check waits until one fails, and retries or cancels it."""
    number = unique_number(feature)
    armed_at = await retry(partial(call, feature, Bell.arm, number))
    feature.deferred_check = _TimerCheck(feature, number, armed_at).run


class _TimerCheck:
    """Checks the timers that one call of ``Bell.arm`` has set. It refers to each by its kind.

    There are six kinds. "plain", "rejected" and "repeating" fire immediately; "rejected" raises ``Rejected``,
    and "repeating" sets itself once more, which is recorded as "repeated". "broken" fails until
    ``Bell.repair`` is called, and the cluster retries it with a backoff until it suspends it. "far" and
    "last" are never due.

    ``TIME_WAS_RESET`` is in the run's shared state once any check has called ``ResetTime``. From then on, the
    replicated time may go back, so times are no longer comparable.
    """

    def __init__(self, feature: FeatureClient, number: int, armed_at: float) -> None:
        self.feature = feature
        self.number = number  # the ``check`` argument of the commands of ``Bell``
        self.armed_at = armed_at  # the replicated time at which the timers were set
        self.stored: dict[str, Any] = {}  # by kind, the timers that the latest ``Inspect`` has shown

    async def run(self) -> None:
        """Wait until the broken timer has failed, and then cancel or retry it as an operator would."""
        feature = self.feature
        # The three immediate timers must disappear. The small page size makes ``Inspect`` need several pages.
        remaining = ("broken", "far", "last")
        async for _ in polling_rounds(feature, "a timer to fail"):
            await self._inspect(page_size=2)
            self._check_stored(required=remaining)
            if self.stored["broken"].failures > 0 and set(self.stored) == set(remaining):
                break
        if TIME_WAS_RESET not in feature.recorder.shared:
            self._check_due_times()
        if feature.rng.random() < 0.4:
            await self._cancel_failed()
        else:
            await self._retry_failed()
        # A reset weakens the checks of all workloads for the rest of the run, so it is rare, and happens
        # once.
        if feature.rng.random() < 0.15 and TIME_WAS_RESET not in feature.recorder.shared:
            await self._check_time_reset()

    def _check_stored(self, required: tuple[str, ...]) -> None:
        """Check that ``stored`` has at least the required kinds, and that each timer's failures are legal."""
        text = f"the timers are {list(self.stored)}, without all of {required}"
        self.feature.check(all(kind in self.stored for kind in required), text)
        # A timer must be suspended exactly when it has reached the limit on failures. Only "broken" may fail.
        for kind, timer in self.stored.items():
            must_be_suspended = timer.failures == timers.TIMER_FAILURES_MAX
            has_unexpected_failures = kind != "broken" and timer.failures > 0
            is_right = timer.is_suspended == must_be_suspended and not has_unexpected_failures
            self.feature.check(is_right, f"a timer is {timer}")

    async def _inspect(self, page_size: int = 100) -> None:
        """Read the timers into ``stored``."""
        part = rpc.InspectRequest.TIMERS
        inspected = await inspect_all(self.feature, "timers", page_size, machine="bell", part=part)
        self.stored = {}
        for timer in inspected:
            # The name of a timer ends with "/" and its kind.
            _, _, kind = timer.name.rpartition("/")
            self.stored[kind] = timer

    def _due_time(self, kind: str) -> float:
        """Return the replicated time, in seconds, at which a timer in ``stored`` is due."""
        return float(self.stored[kind].due_unix_ms / 1000)

    def _check_due_times(self) -> None:
        """Check that a timer is due after its delay, and that the failed one is retried with a backoff."""
        far_delay = self._due_time("far") - self.armed_at
        text = f"a timer is due after {far_delay} s instead of {_NEVER} s"
        self.feature.check(abs(far_delay - _NEVER) < _ROUNDING_SECONDS, text)
        broken = self.stored["broken"]
        # The failure that suspends a timer schedules no retry.
        retry_count = broken.failures - 1 if broken.is_suspended else broken.failures
        broken_delay = self._due_time("broken") - self.armed_at
        text = f"a timer was retried without backoff: {broken}"
        self.feature.check(broken_delay >= _BACKOFF_SECONDS * retry_count, text)

    async def _cancel_failed(self) -> None:
        """Cancel the failed timer, a timer that has fired, and one that is not due yet."""
        failures = await self._change(["broken", "plain", "far"], cancel=True)
        self.feature.check_equal("the failures of ChangeTimers", failures, {"plain": Status.NOT_FOUND})
        await self._check_final_state(remaining=("last",), fired=["plain", "repeated", "repeating"])

    async def _retry_failed(self) -> None:
        """Repair the failed timer and retry it. The retry of a timer that has not failed is rejected."""
        await retry(partial(call, self.feature, Bell.repair, self.number))
        # Without ``cancel``, this asks for a retry. "plain" has already fired, and "far" has never failed.
        failures = await self._change(["broken", "plain", "far"], cancel=False)
        if not self.stored["broken"].is_suspended:
            failures.pop("broken", None)  # it may have succeeded by itself
        expected = {"plain": Status.NOT_FOUND, "far": Status.FAILED_PRECONDITION}
        self.feature.check_equal("the failures of ChangeTimers", failures, expected)
        await self._check_final_state(
            remaining=("last", "far"), fired=["broken", "plain", "repeated", "repeating"]
        )

    async def _change(self, kinds: list[str], *, cancel: bool) -> dict[str, int]:
        """Cancel or retry timers. Return the status code of each one for which that has failed."""
        names = [_name(self.number, kind) for kind in kinds]
        request = rpc.ChangeTimersRequest(machine="bell", names=names, cancel=cancel)
        response = await expect(self.feature, "ChangeTimers", request)
        return {kinds[failure.position]: failure.code for failure in response.failures}

    async def _check_final_state(self, remaining: tuple[str, ...], fired: list[str]) -> None:
        """Wait until only the timers ``remaining`` are set, and check that exactly ``fired`` have run."""
        async for _ in polling_rounds(self.feature, "a retried timer"):
            await self._inspect()
            self._check_stored(required=remaining)
            if set(self.stored) == set(remaining):
                break
        succeeded = await call(self.feature, Bell.read)
        self.feature.check_equal("the timers that have fired", succeeded, fired)

    async def _check_time_reset(self) -> None:
        """Check that ``ResetTime`` does not lengthen the time that remains until a timer is due."""
        feature = self.feature
        # Announce the reset first, because it may take effect even if its response is lost.
        feature.recorder.shared[TIME_WAS_RESET] = True
        remaining_before = await self._time_until_due("last")
        await expect(feature, "ResetTime", rpc.ResetTimeRequest())
        await self._inspect()
        self._check_stored(required=("last",))
        remaining_after = await self._time_until_due("last")
        text = f"ResetTime has delayed a timer by {remaining_after - remaining_before} s"
        feature.check(remaining_after <= remaining_before + _ROUNDING_SECONDS, text)

    async def _time_until_due(self, kind: str) -> float:
        """Return the seconds from the current replicated time to the due time of a timer in ``stored``."""
        now = await call(self.feature, Bell.repair, self.number)  # only a command can read the time
        return self._due_time(kind) - now
