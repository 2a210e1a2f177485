"""Check timers whose commands fail, an operator's changes of timers, and ``ResetTime``."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from tercet.core.errors import Rejected
from tercet.core.rpc_errors import Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.rows import timers
from tercet.sim.common.objects import ObjectId

from ..base import FeatureClient, retry_if_unknown
from .requests import (
    TIME_WAS_RESET,
    call,
    expect_ok,
    inspect_all_pages,
    poll_until_timeout,
    unique_number,
    was_time_reset,
)

#: A delay that outlasts every run.
_NEVER_SECONDS: Final = 1e9
_DELAY_BY_KIND: Final = {  # in seconds; ``Bell.ring`` shows what each kind does when it fires
    "rejected": 0.0,
    "plain": 0.0,
    "repeating": 0.0,
    "broken": 0.01,
    "far": _NEVER_SECONDS,
    "last": _NEVER_SECONDS,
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
        # The workload numbers its checks in increasing order, and each check has its own timers.
        if check <= self.check:  # a retry, or a late call of an earlier check
            return self.armed_at
        for kind, delay in _DELAY_BY_KIND.items():
            self.cancel_timer(_timer_name(self.check, kind))  # that of the previous check
            self.set_timer(_timer_name(check, kind), delay, self.ring, kind)
        self.check = check
        self.armed_at = self.now()
        self.is_repaired = False
        self.rung = []
        return self.armed_at

    @command
    def ring(self, kind: str) -> None:
        """Record a timer, and then fail or set it again, depending on its kind."""
        self.rung.append(kind)  # discarded if this command raises
        if kind == "rejected":
            raise Rejected(kind)
        if kind == "broken" and not self.is_repaired:
            raise ValueError(kind)
        if kind == "repeating":
            self.set_timer(_timer_name(self.check, kind), 0, self.ring, "repeated")

    @command
    def repair(self, check: int) -> float:
        """Let the broken timer succeed, and return the time."""
        is_current_check = check == self.check  # a late call of an earlier check must have no effect
        self.is_repaired = self.is_repaired or is_current_check
        return self.now()

    @query
    def read(self) -> list[str]:
        """Return the kinds of the timers that have succeeded."""
        return sorted(self.rung)


def _timer_name(check: int, kind: str) -> str:
    """Return the name of the timer of this kind in the check with this number.

    Every second check uses long names, which Tercet stores under their hash instead of directly.
    """
    padding = "-" * 64 if check % 2 == 1 else ""
    return f"{padding}{check}/{kind}"


_BACKOFF_SECONDS_MIN: Final = 0.5  # each failure of a timer delays its next attempt by at least this
_ROUNDING_SECONDS: Final = 0.002  # ``Inspect`` shows due times in whole milliseconds
#: The kinds of timers that succeed without the help of an operator.
_KINDS_THAT_SUCCEED_UNAIDED: Final = ("plain", "repeating", "repeated")


async def check_timers(feature: FeatureClient) -> None:
    """Check that timers fire once, are retried after a failure, and obey an operator's requests.

    This only sets a new group of timers. The next iteration checks them, often after a change of leader.
    """
    feature.involve(ObjectId.machine(Bell.machine_name))
    check_number = unique_number(feature)
    armed_at = await retry_if_unknown(partial(call, feature, Bell.arm, check_number))
    feature.deferred_check = _ArmedTimers(feature, check_number, armed_at).check


class _ArmedTimers:
    """Checks the six timers that one call of ``Bell.arm`` has set. It refers to each by its kind:

    - "plain" fires immediately, and succeeds.
    - "rejected" fires immediately, and raises ``Rejected``, which ends the timer without a trace.
    - "repeating" fires immediately, and sets itself once more. That second run is recorded as "repeated".
    - "broken" fails until ``Bell.repair`` is called. The cluster retries it with a backoff, and suspends it
      after ``TIMER_FAILURES_MAX`` failures.
    - "far" and "last" are never due. The check may cancel "far", but "last" always remains.
    """

    def __init__(self, feature: FeatureClient, check_number: int, armed_at: float) -> None:
        self.feature = feature
        self.check_number = check_number  # lets ``Bell`` ignore the late calls of earlier checks
        self.armed_at = armed_at  # the replicated time at which the timers were set
        self.inspected_timers: dict[str, Any] = {}  # by kind, from the latest ``Inspect``

    async def check(self) -> None:
        """Check the timers' due times, and then how an operator's cancellation or retry affects them.

        Sometimes also check how ``ResetTime`` affects a timer.
        """
        rng = self.feature.rng
        await self._wait_until_broken_timer_fails()
        # ``ResetTime`` can set the replicated time back, after which due times cannot be compared with the
        # time at which the timers were set.
        if not was_time_reset(self.feature):
            self._check_due_time_of_far_timer()
            self._check_backoff_of_broken_timer()
        if rng.random() < 0.4:
            await self._cancel_timers()
        else:
            await self._repair_and_retry_timers()
        # A reset weakens the checks of all workloads for the rest of the run, so it is rare.
        if rng.random() < 0.15 and not was_time_reset(self.feature):
            await self._check_time_reset()

    async def _wait_until_broken_timer_fails(self) -> None:
        """Wait until the timers that fire immediately are gone, and the broken one has failed.

        This tests that a timer ends if it succeeds or raises ``Rejected``, but stays set after another error.
        """
        remaining = ("broken", "far", "last")
        async for _ in poll_until_timeout(self.feature, waiting_for="a timer to fail"):
            await self._refresh_inspected_timers(page_size=2)  # so that ``Inspect`` needs several pages
            self._check_inspected_timers(required=remaining)
            has_broken_timer_failed = self.inspected_timers["broken"].failures > 0
            are_other_timers_gone = set(self.inspected_timers) == set(remaining)
            if has_broken_timer_failed and are_other_timers_gone:
                return

    async def _refresh_inspected_timers(self, page_size: int = 100) -> None:
        """Read the timers that are set now, and replace ``inspected_timers`` with them."""
        inspected = await inspect_all_pages(
            self.feature, "timers", page_size=page_size, machine="bell", part=rpc.InspectRequest.TIMERS
        )
        self.inspected_timers = {}
        for timer in inspected:
            # The name of a timer ends with "/" and its kind.
            _, _, kind = timer.name.rpartition("/")
            self.inspected_timers[kind] = timer

    def _check_inspected_timers(self, required: tuple[str, ...]) -> None:
        """Check that the timers of the required kinds are set, and that each timer's failures are legal.

        Only the timer "broken" may fail. It must be suspended if and only if its failures are at the limit.
        """
        text = f"the timers are {list(self.inspected_timers)}, without all of {required}"
        self.feature.check(all(kind in self.inspected_timers for kind in required), text)
        for kind, timer in self.inspected_timers.items():
            are_failures_legal = kind == "broken" or timer.failures == 0
            must_be_suspended = timer.failures == timers.TIMER_FAILURES_MAX
            is_suspension_right = timer.is_suspended == must_be_suspended
            self.feature.check(are_failures_legal and is_suspension_right, f"a timer is {timer}")

    def _due_time(self, kind: str) -> float:
        """Return the replicated time, in seconds, at which the inspected timer of this kind is due."""
        return float(self.inspected_timers[kind].due_unix_ms / 1000)

    def _check_due_time_of_far_timer(self) -> None:
        """Check that a timer that has never fired is due after the delay with which it was set."""
        requested_delay = _DELAY_BY_KIND["far"]
        delay = self._due_time("far") - self.armed_at
        text = f"a timer is due after {delay} s instead of {requested_delay} s"
        self.feature.check(abs(delay - requested_delay) < _ROUNDING_SECONDS, text)

    def _check_backoff_of_broken_timer(self) -> None:
        """Check that each retry of the failing timer has postponed it by at least the minimum backoff."""
        broken = self.inspected_timers["broken"]
        # Each failure schedules a retry. The exception is the last failure of a suspended timer, which the
        # cluster has stopped retrying.
        retry_count = broken.failures - 1 if broken.is_suspended else broken.failures
        # Each retry has moved the due time later. So the time from when the timer was set (``armed_at``) to
        # its current due time includes the backoffs of all retries.
        delay = self._due_time("broken") - self.armed_at
        text = f"a timer was retried without backoff: {broken}"
        self.feature.check(delay >= _BACKOFF_SECONDS_MIN * retry_count, text)

    async def _cancel_timers(self) -> None:
        """Cancel three timers in one request, as an operator would, and check the outcome for each.

        The failing timer "broken" and the pending timer "far" must disappear without firing. "plain" has
        already fired, so the cluster must report that it does not exist.
        """
        errors = await self._cancel_or_retry(["broken", "plain", "far"], cancel=True)
        self.feature.check_equal("the failures of ChangeTimers", errors, {"plain": Status.NOT_FOUND})
        await self._check_final_state(remaining=("last",), succeeded=_KINDS_THAT_SUCCEED_UNAIDED)

    async def _repair_and_retry_timers(self) -> None:
        """Remove the cause of the failure, retry three timers as an operator would, and check each outcome.

        The timer "broken" must now succeed. The cluster must refuse to retry "plain", which has fired and no
        longer exists, and "far", which has never failed.
        """
        await retry_if_unknown(partial(call, self.feature, Bell.repair, self.check_number))
        errors = await self._cancel_or_retry(["broken", "plain", "far"], cancel=False)
        if not self.inspected_timers["broken"].is_suspended:
            # The cluster keeps retrying a timer that is not suspended. After the repair, such a retry may
            # succeed and remove the timer before the request above arrives, so an error for it is legal.
            errors.pop("broken", None)
        expected = {"plain": Status.NOT_FOUND, "far": Status.FAILED_PRECONDITION}
        self.feature.check_equal("the failures of ChangeTimers", errors, expected)
        await self._check_final_state(
            remaining=("last", "far"), succeeded=("broken", *_KINDS_THAT_SUCCEED_UNAIDED)
        )

    async def _cancel_or_retry(self, kinds: list[str], *, cancel: bool) -> dict[str, int]:
        """Send one ``ChangeTimers`` request, which cancels these timers if ``cancel``, or else retries them.

        Returns:
            By kind, the status code for each timer that the cluster has refused to change.
        """
        names = [_timer_name(self.check_number, kind) for kind in kinds]
        request = rpc.ChangeTimersRequest(machine="bell", names=names, cancel=cancel)
        response = await expect_ok(self.feature, "ChangeTimers", request)
        return {kinds[failure.position]: failure.code for failure in response.failures}

    async def _check_final_state(self, remaining: tuple[str, ...], succeeded: tuple[str, ...]) -> None:
        """Check which timers are still set, and which have succeeded, once no other one is left to fire.

        Args:
            remaining: The kinds of the timers that must stay set.
            succeeded: The kinds of the timers that must each have succeeded exactly once.
        """
        # After a timeout, continue here. The next group of timers would replace one that never fires.
        self.feature.deferred_check = partial(self._check_final_state, remaining, succeeded)
        async for _ in poll_until_timeout(self.feature, waiting_for="a retried timer"):
            await self._refresh_inspected_timers()
            self._check_inspected_timers(required=remaining)
            if set(self.inspected_timers) == set(remaining):
                break
        recorded = await call(self.feature, Bell.read)
        self.feature.check_equal("the timers that have fired", recorded, sorted(succeeded))
        self.feature.deferred_check = None

    async def _check_time_reset(self) -> None:
        """Call ``ResetTime``, and check that it does not lengthen the wait for the timer "last"."""
        feature = self.feature
        # Tell the other checks first, because the reset may take effect even if its response is lost.
        feature.recorder.shared[TIME_WAS_RESET] = True
        wait_before = await self._time_until_due("last")
        await expect_ok(feature, "ResetTime", rpc.ResetTimeRequest())
        await self._refresh_inspected_timers()
        self._check_inspected_timers(required=("last",))
        wait_after = await self._time_until_due("last")
        text = f"ResetTime has delayed a timer by {wait_after - wait_before} s"
        feature.check(wait_after <= wait_before + _ROUNDING_SECONDS, text)

    async def _time_until_due(self, kind: str) -> float:
        """Return the seconds from the current replicated time until the timer of this kind is due."""
        # Only a command can read the time. ``repair`` returns it, and has no timer left to repair by now.
        now = await call(self.feature, Bell.repair, self.check_number)
        return self._due_time(kind) - now
