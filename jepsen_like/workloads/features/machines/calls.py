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
from .retries import Gate, check_fencing, check_keys, check_session
from .timers import Bell, check_timers

__all__ = ["run_calls"]

_WEIGHTS: Final = {
    check_session: 3, check_keys: 3, check_fencing: 3, check_subscriptions: 5, check_timers: 3,
    check_invalid_requests: 2,
}  # fmt: skip
_PERMISSIONS_CHECKED: Final = "g/machine-calls/permissions"


def _choices(knob: str) -> tuple[int, ...]:
    """Return the values of a limit. Those that excuse a lost outcome usually keep their defaults."""
    small, default = VISIBLE_KNOBS[knob], resolve_name(f"tercet.{knob}")
    return (*small, default, default) if ".sessions." in knob or ".idempotency." in knob else small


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
    if feature.client.metadata and _PERMISSIONS_CHECKED not in feature.recorder.shared:
        feature.recorder.shared[_PERMISSIONS_CHECKED] = True
        await check_permissions(feature)
    else:
        if not feature.iterations:  # a run has few iterations, and this check makes only a few calls
            await check_fencing(feature, late_fraction=1.0)
        await feature.rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()))[0](feature)
