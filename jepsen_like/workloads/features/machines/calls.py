"""The ``machine-calls`` workload: each iteration draws one check of calls, events or timers."""

from __future__ import annotations

from pkgutil import resolve_name
from typing import Final

from tercet.net.statemachine.definition import definition_of
from tercet.sim.faults.knobs import VISIBLE_KNOBS

from ...workload import feature_workload
from ..base import FeatureClient
from .events import Feed, check_subscriptions
from .rejections import check_invalid_requests, check_permissions
from .requests import weighted_choice
from .retries import Gate, check_fencing, check_keys, check_session
from .timers import Bell, check_timers

__all__ = ["run_calls"]

#: The checks, each with its relative probability.
_WEIGHTS: Final = {
    check_session: 3,
    check_keys: 3,
    check_fencing: 3,
    check_subscriptions: 5,
    check_timers: 3,
    check_invalid_requests: 2,
}
#: A key of ``Recorder.shared``, which exists once the check of permissions has begun.
_PERMISSIONS_CHECKED: Final = "g/machine-calls/permissions"


def _choices(knob: str) -> tuple[int, ...]:
    """Return the values from which a run draws a limit.

    Below its default, a limit on sessions or idempotency keys makes a lost outcome legal, which weakens the
    checks. Such a limit therefore often keeps its default.
    """
    small_values = VISIBLE_KNOBS[knob]
    # A knob is a constant of Tercet that a run may override, and is named by its dotted path.
    if ".sessions." in knob or ".idempotency." in knob:
        default = resolve_name(f"tercet.{knob}")
        # The run draws uniformly, so listing the default twice makes it more likely.
        return (*small_values, default, default)
    return small_values


@feature_workload(
    "machine-calls",
    checks="state machine calls",
    gateway=False,
    pause_ms=900,
    summary=(
        "Sessions, idempotency keys, fenced calls, named subscriptions, event retention, failing timers and "
        "permissions of state machines follow their models, also at their limits."
    ),
    options={"machines": tuple(map(definition_of, (Gate, Feed, Bell)))},
    knobs={
        **{knob: _choices(knob) for knob in VISIBLE_KNOBS},
        "net.statemachine.evaluator.ENTRY_BYTES": (20, 20, 300, 256 << 10),
        "net.statemachine.idempotency._STEP_KEYS": (1, 1, 2, 500),
    },
)
async def run_calls(feature: FeatureClient) -> None:
    """Run one check. Permissions are checked once, because each change of a role disturbs other workloads."""
    # The metadata of a client holds its authentication token. ``shared`` lasts for the whole run.
    is_logged_in = bool(feature.client.metadata)
    if is_logged_in and _PERMISSIONS_CHECKED not in feature.recorder.shared:
        feature.recorder.shared[_PERMISSIONS_CHECKED] = True
        await check_permissions(feature)
        return
    if feature.iterations == 0:  # a run has few iterations, and this check makes only a few calls
        # The lock is always deleted late here, so that the fenced call is likely to be applied.
        await check_fencing(feature, late_fraction=1.0)
    check = weighted_choice(feature.rng, _WEIGHTS)
    await check(feature)
