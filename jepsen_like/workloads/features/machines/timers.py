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
from .requests import TIME_WAS_RESET, call, expect, inspect_all, poll, retry, unique_number

__all__ = ["Bell", "check_timers"]

_NEVER: Final = 1e9  # seconds
_DELAYS: Final = {
    "rejected": 0.0,
    "plain": 0.0,
    "repeating": 0.0,
    "broken": 0.01,
    "far": _NEVER,
    "last": _NEVER,
}


def _name(check: int, kind: str) -> str:
    """Return the name of a timer. Some are so long that the key of their row is a hash."""
    return f"{'-' * 64 * (check % 2)}{check}/{kind}"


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
            assert (self.cancel_timer("cancelled"), self.cancel_timer("cancelled")) == (True, False)
            self.check, self.armed_at, self.is_repaired, self.rung = check, self.now(), False, []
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
        self.is_repaired |= check == self.check
        return self.now()

    @query
    def read(self) -> list[str]:
        """Return the kinds of the timers that have succeeded."""
        return sorted(self.rung)


async def check_timers(feature: FeatureClient) -> None:
    """Wait until a timer has failed. The deferred check then retries or cancels it."""
    check = unique_number(feature)
    armed_at = await retry(partial(call, feature, Bell.arm, check))
    stored: dict[str, Any] = {}

    async def has_only(*kinds: str, limit: int = 100) -> bool:
        found = await inspect_all(feature, "timers", limit, machine="bell", part=rpc.InspectRequest.TIMERS)
        stored.clear()
        stored.update({one.name.rpartition("/")[2]: one for one in found})
        feature.check(stored.keys() >= set(kinds), f"the timers are {list(stored)}, without all of {kinds}")
        for kind, one in stored.items():
            is_right = one.is_suspended == (one.failures == timers.TIMER_FAILURES_MAX)
            feature.check(is_right and (kind == "broken" or not one.failures), f"a timer is {one}")
        return len(stored) == len(kinds) and ("broken" not in kinds or stored["broken"].failures > 0)

    async def change(kinds: list[str], cancel: bool) -> dict[str, int]:
        request = rpc.ChangeTimersRequest(
            machine="bell", names=[_name(check, k) for k in kinds], cancel=cancel
        )
        response = await expect(feature, "ChangeTimers", request)
        return {kinds[one.position]: one.code for one in response.failures}

    async def finish() -> None:
        await poll(feature, "a timer to fail", partial(has_only, "broken", "far", "last", limit=2))
        if TIME_WAS_RESET not in feature.recorder.shared:
            far, broken = (stored[kind].due_unix_ms / 1000 - armed_at for kind in ("far", "broken"))
            feature.check(abs(far - _NEVER) < 0.002, f"a timer is due after {far} s instead of {_NEVER} s")
            backoff = 0.5 * (stored["broken"].failures - stored["broken"].is_suspended)
            feature.check(broken >= backoff, f"a timer was retried without backoff: {stored['broken']}")
        is_cancelled, rung = feature.rng.random() < 0.4, ["plain", "repeated", "repeating"]
        expected = {"plain": Status.NOT_FOUND}
        if not is_cancelled:
            await retry(partial(call, feature, Bell.repair, check))
            expected["far"], rung = Status.FAILED_PRECONDITION, ["broken", *rung]
        failures = await change(["broken", "plain", "far"], is_cancelled)
        if not is_cancelled and not stored["broken"].is_suspended:
            failures.pop("broken", None)  # it may have succeeded by itself
        feature.check_equal("the failures of ChangeTimers", failures, expected)
        await poll(feature, "a retried timer", partial(has_only, "last", *["far"] * (not is_cancelled)))
        feature.check_equal("the timers that have fired", await call(feature, Bell.read), rung)
        if feature.rng.random() < 0.15 and TIME_WAS_RESET not in feature.recorder.shared:
            feature.recorder.shared[TIME_WAS_RESET] = True
            before = stored["last"].due_unix_ms / 1000 - await call(feature, Bell.repair, check)
            await expect(feature, "ResetTime", rpc.ResetTimeRequest())
            await has_only("last")
            after = stored["last"].due_unix_ms / 1000 - await call(feature, Bell.repair, check)
            feature.check(after <= before + 0.002, f"ResetTime has delayed a timer by {after - before} s")

    feature.deferred_check = finish
