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
from .requests import TIME_WAS_RESET, call, expect_ok, inspect_all, polling_rounds, retry, unique_number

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
#: The kinds of timers that succeed without the help of an operator.
_SUCCEED_BY_THEMSELVES: Final = ("plain", "repeating", "repeated")


async def check_timers(feature: FeatureClient) -> None:
    """Check that timers fire once, are retried after a failure, and obey an operator's requests.

    This only sets a new group of timers. The next iteration checks them, often after a change of leader.
    """
    number = unique_number(feature)
    armed_at = await retry(partial(call, feature, Bell.arm, number))
    feature.deferred_check = _TimerCheck(feature, number, armed_at).run


class _TimerCheck:
    """Checks the six timers that one call of ``Bell.arm`` has set. It refers to each by its kind:

    - "plain" fires immediately, and succeeds.
    - "rejected" fires immediately, and raises ``Rejected``, which ends the timer without a trace.
    - "repeating" fires immediately, and sets itself once more. That second run is recorded as "repeated".
    - "broken" fails until ``Bell.repair`` is called. The cluster retries it with a backoff, and suspends it
      after ``TIMER_FAILURES_MAX`` failures.
    - "far" and "last" are never due. The check may cancel "far", but "last" always remains.
    """

    def __init__(self, feature: FeatureClient, number: int, armed_at: float) -> None:
        self.feature = feature
        self.number = number  # the ``check`` argument of the commands of ``Bell``
        self.armed_at = armed_at  # the replicated time at which the timers were set
        self.stored: dict[str, Any] = {}  # by kind, the timers that the latest ``Inspect`` has shown

    @property
    def _was_time_reset(self) -> bool:
        """Whether any check has called ``ResetTime``, after which the replicated time may go back."""
        return TIME_WAS_RESET in self.feature.recorder.shared

    async def run(self) -> None:
        """Check the due times once the broken timer has failed, and then a cancellation or a retry."""
        rng = self.feature.rng
        await self._wait_for_failure()
        if not self._was_time_reset:
            self._check_due_time_of_far_timer()
            self._check_backoff_of_broken_timer()
        if rng.random() < 0.4:
            await self._cancel_timers()
        else:
            await self._repair_and_retry_timers()
        # A reset weakens the checks of all workloads for the rest of the run, so it is rare.
        if rng.random() < 0.15 and not self._was_time_reset:
            await self._check_time_reset()

    async def _wait_for_failure(self) -> None:
        """Wait until the timers that fire immediately are gone, and the broken one has failed.

        This tests that a timer ends if it succeeds or raises ``Rejected``, but stays set after another error.
        """
        remaining = ("broken", "far", "last")
        async for _ in polling_rounds(self.feature, waiting_for="a timer to fail"):
            await self._read_timers(page_size=2)  # so that ``Inspect`` needs several pages
            self._check_stored(required=remaining)
            if self.stored["broken"].failures > 0 and set(self.stored) == set(remaining):
                return

    async def _read_timers(self, page_size: int = 100) -> None:
        """Read the timers that are set into ``stored``."""
        inspected = await inspect_all(
            self.feature, "timers", page_size=page_size, machine="bell", part=rpc.InspectRequest.TIMERS
        )
        self.stored = {}
        for timer in inspected:
            # The name of a timer ends with "/" and its kind.
            _, _, kind = timer.name.rpartition("/")
            self.stored[kind] = timer

    def _check_stored(self, required: tuple[str, ...]) -> None:
        """Check that the timers of the required kinds are set, and that each timer's failures are legal."""
        text = f"the timers are {list(self.stored)}, without all of {required}"
        self.feature.check(all(kind in self.stored for kind in required), text)
        # A timer must be suspended exactly when it has reached the limit on failures. Only "broken" may fail.
        for kind, timer in self.stored.items():
            must_be_suspended = timer.failures == timers.TIMER_FAILURES_MAX
            has_unexpected_failures = kind != "broken" and timer.failures > 0
            is_right = timer.is_suspended == must_be_suspended and not has_unexpected_failures
            self.feature.check(is_right, f"a timer is {timer}")

    def _due_time(self, kind: str) -> float:
        """Return the replicated time, in seconds, at which a timer in ``stored`` is due."""
        return float(self.stored[kind].due_unix_ms / 1000)

    def _check_due_time_of_far_timer(self) -> None:
        """Check that a timer that has never fired is due after the delay with which it was set."""
        requested_delay = _DELAYS["far"]
        delay = self._due_time("far") - self.armed_at
        text = f"a timer is due after {delay} s instead of {requested_delay} s"
        self.feature.check(abs(delay - requested_delay) < _ROUNDING_SECONDS, text)

    def _check_backoff_of_broken_timer(self) -> None:
        """Check that each retry of the failing timer has postponed it by at least the minimum backoff."""
        broken = self.stored["broken"]
        # Each failure schedules a retry, except for the one that suspends the timer.
        retry_count = broken.failures - 1 if broken.is_suspended else broken.failures
        # Each retry has moved the due time later, so the time from ``arm`` to the current due time includes
        # the backoffs of all retries.
        delay = self._due_time("broken") - self.armed_at
        text = f"a timer was retried without backoff: {broken}"
        self.feature.check(delay >= _BACKOFF_SECONDS * retry_count, text)

    async def _cancel_timers(self) -> None:
        """Cancel three timers in one request, as an operator would, and check the outcome for each.

        The failing timer "broken" and the pending timer "far" must disappear without firing. "plain" has
        already fired, so the cluster must report that it does not exist.
        """
        errors = await self._cancel_or_retry(["broken", "plain", "far"], cancel=True)
        self.feature.check_equal("the failures of ChangeTimers", errors, {"plain": Status.NOT_FOUND})
        await self._check_final_state(remaining=("last",), succeeded=_SUCCEED_BY_THEMSELVES)

    async def _repair_and_retry_timers(self) -> None:
        """Remove the cause of the failure, retry three timers as an operator would, and check each outcome.

        The timer "broken" must now succeed. The cluster must refuse to retry "plain", which has fired and no
        longer exists, and "far", which has never failed.
        """
        await retry(partial(call, self.feature, Bell.repair, self.number))
        errors = await self._cancel_or_retry(["broken", "plain", "far"], cancel=False)
        if not self.stored["broken"].is_suspended:
            # The cluster keeps retrying a timer that is not suspended. After the repair, such a retry may
            # succeed and remove the timer before the request above arrives, so an error for it is legal.
            errors.pop("broken", None)
        expected = {"plain": Status.NOT_FOUND, "far": Status.FAILED_PRECONDITION}
        self.feature.check_equal("the failures of ChangeTimers", errors, expected)
        await self._check_final_state(
            remaining=("last", "far"), succeeded=("broken", *_SUCCEED_BY_THEMSELVES)
        )

    async def _cancel_or_retry(self, kinds: list[str], *, cancel: bool) -> dict[str, int]:
        """Cancel timers or else retry them. Return the status code of each that the cluster has refused."""
        names = [_name(self.number, kind) for kind in kinds]
        request = rpc.ChangeTimersRequest(machine="bell", names=names, cancel=cancel)
        response = await expect_ok(self.feature, "ChangeTimers", request)
        return {kinds[failure.position]: failure.code for failure in response.failures}

    async def _check_final_state(self, remaining: tuple[str, ...], succeeded: tuple[str, ...]) -> None:
        """Wait until only the kinds ``remaining`` are set, and check that each of ``succeeded`` ran once."""
        async for _ in polling_rounds(self.feature, waiting_for="a retried timer"):
            await self._read_timers()
            self._check_stored(required=remaining)
            if set(self.stored) == set(remaining):
                break
        recorded = await call(self.feature, Bell.read)
        self.feature.check_equal("the timers that have fired", recorded, sorted(succeeded))

    async def _check_time_reset(self) -> None:
        """Call ``ResetTime``, and check that it does not lengthen the wait for the timer "last"."""
        feature = self.feature
        # Tell the other checks first, because the reset may take effect even if its response is lost.
        feature.recorder.shared[TIME_WAS_RESET] = True
        wait_before = await self._time_until_due("last")
        await expect_ok(feature, "ResetTime", rpc.ResetTimeRequest())
        await self._read_timers()
        self._check_stored(required=("last",))
        wait_after = await self._time_until_due("last")
        text = f"ResetTime has delayed a timer by {wait_after - wait_before} s"
        feature.check(wait_after <= wait_before + _ROUNDING_SECONDS, text)

    async def _time_until_due(self, kind: str) -> float:
        """Return the seconds from the current replicated time to the due time of a timer in ``stored``."""
        # Only a command can read the time. ``repair`` returns it, and the broken timer is gone by now.
        now = await call(self.feature, Bell.repair, self.number)
        return self._due_time(kind) - now
