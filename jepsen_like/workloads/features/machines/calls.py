"""The workloads that check the calls, events and timers of state machines at their limits."""

from __future__ import annotations

from functools import partial
from pkgutil import resolve_name
from typing import Final

from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.faults.knobs import VISIBLE_KNOBS

from ...workload import feature_workload
from ..base import FeatureClient
from .events import Feed, check_subscriptions
from .rejections import check_permissions
from .retries import Gate, check_fencing, check_idempotency_keys, check_session
from .timers import Bell, check_timers

#: A key of ``Recorder.shared``, which exists once the check of permissions has begun.
_PERMISSIONS_CHECKED_KEY: Final = "g/machine-calls/permissions"


def _values_for_knob(knob: str) -> tuple[int, ...]:
    """Return the values from which a run draws one of Tercet's limits, each with the same probability."""
    low_values = VISIBLE_KNOBS[knob].values  # low enough for a short run to reach the limit
    limits_stored_outcomes = knob.startswith(("sessions.", "idempotency."))
    if not limits_stored_outcomes:
        return low_values
    # With a low value, the cluster may forget the outcome of a call, so the checks must accept more. To keep
    # them strict in many runs, the limit's default is a choice too, with twice the probability.
    default = resolve_name(f"tercet.{VISIBLE_KNOBS[knob].constant}")
    return (*low_values, default, default)


#: Each run draws one of the listed values for each of these limits. A repeated value is more likely.
_KNOBS: Final = {
    **{knob: _values_for_knob(knob) for knob in VISIBLE_KNOBS},
    "evaluator.entry_bytes": (20, 20, 300, 256 << 10),
    "idempotency.step_keys": (1, 1, 2, 500),
}
_machine_workload = partial(
    feature_workload, checks="state machine calls", gateway=False, pause_ms=900, knobs=_KNOBS
)

_machine_workload(
    "machine-events",
    summary="Named subscriptions and the retention of events follow their model, also at their limits.",
    options={"machines": (definition_of(Feed),)},
)(check_subscriptions)
_machine_workload(
    "machine-timers",
    needs_final=True,
    summary="Failing timers are retried, suspended and cancelled as their model predicts.",
    options={"machines": (definition_of(Bell),)},
)(check_timers)


@_machine_workload(
    "machine-calls",
    weight=2,
    summary="Sessions, idempotency keys, fenced calls and permissions follow their models and limits.",
    options={"machines": (definition_of(Gate),)},
)
async def run_calls(feature: FeatureClient) -> None:
    """Run one iteration of the workload, which is usually the next of its checks."""
    has_auth_token = bool(feature.client.metadata)  # another workload has enabled authentication
    # Check permissions only once per run, because each change of a role disturbs the other workloads.
    if has_auth_token and _PERMISSIONS_CHECKED_KEY not in feature.recorder.shared:
        feature.recorder.shared[_PERMISSIONS_CHECKED_KEY] = True
        await check_permissions(feature)
        return
    if feature.iterations == 0:
        # A run has too few iterations for every check. This one is cheap, so every run begins with it.
        # It races a call with the deletion of its lock. A late deletion gives the call a chance to win.
        await check_fencing(feature, late_deletion_probability=1.0)
    check = feature.in_turn("checks", (check_session, check_idempotency_keys, check_fencing))
    await check(feature)
