"""The record that describes a workload.

To add a feature workload, add a module to ``workloads.features`` with a function that has the decorator
``feature_workload``. To add a main workload, add a record to ``workloads.registry``. Then run
``python -m tests.tools generate``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from .features.base import Iteration, run_feature
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext

#: The ``checker`` of a feature workload.
INLINE: Final = "inline"


class Workload(msgspec.Struct, frozen=True):
    """The description of a workload: its client, its checker, and what it needs from the cluster.

    Attributes:
        client: Runs one client until ``context.stop``. Its last argument is ``pause_ms``.
        checker: The model that the history is checked against (``checkers.dispatch``), or "inline" for a
            feature workload.
        pause_ms: The maximum pause between two operations or iterations. Plans set it for the main workload.
        hosts: The number of client hosts that run a feature workload. All of them run the main workload.
        options: The ``MemberConfig`` fields that it needs on every member.
        upgrade: The ``MemberConfig`` fields that members have after a rolling restart.
        knobs: Choices of small knob values (``sim.faults.knobs``) that trigger the behavior under test.
        faults: The fault kinds that it needs, with their amounts. They are active for nearly the whole run.
        bursts: At most 2 fault kinds that hit the leader with their largest amount, in the third and the
            fourth quarter of the run.
        scenarios: The ``campaign.scenarios.SCENARIOS`` that exercise a main workload best.
        seconds: The duration of faults that it needs with those scenarios.
        wall_clock: Whether it also depends on the members' wall clocks.
        drawn: Whether campaigns select it by default.
        weight: How often they select it, relative to the other main workloads or feature workloads.
            Below 1, the opening runs of a block omit it.
        needs_calm: Whether it waits for a TTL that an election or a restart would begin again. An opening
            run then starts with a phase that has only the faults of its workloads.
        needs_final: Whether a feature workload makes most of its checks in its final iteration.
        needs_threads: Whether it runs threads or asyncio, and so needs the simulated operating system.
        summary: What it does or checks, in Markdown, for docs/faults.md.
        checks: The property that a feature workload's checks verify, unless they name their own.
        explanation: The guarantee that a report shows for its violations; "" shows ``summary``.
        confirmed: The calls of a feature workload that need a ReadIndex round (``checkers.quorum_rounds``).
    """

    name: str
    client: Callable[[Recorder, ClientContext, int], Awaitable[None]]
    checker: str = "etcd"
    pause_ms: int = 60
    hosts: int = 1
    options: Mapping[str, Any] = {}
    upgrade: Mapping[str, Any] = {}
    knobs: Mapping[str, tuple[int, ...]] = {}
    faults: Mapping[str, int] = {}
    bursts: tuple[str, ...] = ()
    scenarios: tuple[str, ...] = ()
    seconds: int = 8
    wall_clock: bool = False
    drawn: bool = True
    weight: float = 1
    needs_calm: bool = False
    needs_final: bool = False
    needs_threads: bool = False
    summary: str = ""
    checks: str = ""
    explanation: str = ""
    confirmed: tuple[str, ...] = ()

    @property
    def is_feature(self) -> bool:
        """Whether it checks its own responses, so that it can run next to any other workload."""
        return self.checker == INLINE


#: The feature workloads registered so far. Use ``registry.WORKLOADS``, which is complete and ordered.
FEATURES: Final[dict[str, Workload]] = {}


def feature_workload(
    name: str, *, checks: str, gateway: bool = True, **fields: Any
) -> Callable[[Iteration], Iteration]:
    """Return a decorator that registers a function as the iteration of a feature workload.

    Args:
        name: Also names its random streams and its checker.
        checks: The name of its property, such as "monotonic reads".
        gateway: Whether the JSON gateway supports all of its calls.
        fields: Attributes of ``Workload``.
    """

    def register(iteration: Iteration) -> Iteration:
        assert name not in FEATURES, f"the workload {name} is registered twice"
        FEATURES[name] = Workload(
            name,
            partial(run_feature, name, iteration, gateway=gateway, checks=checks),
            INLINE,
            checks=checks,
            **fields,
        )
        return iteration

    return register
