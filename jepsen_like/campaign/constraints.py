"""The requirements of a user on plans. A constraint only narrows the choices of the planner."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.core.suggest import unknown_name_message
from tercet.net.common.user_input import split_list
from tercet.sim.faults.catalog import KINDS, parse_kinds, require_campaign_kinds

from ..workloads.features.machines.mirrors import MIRRORS
from ..workloads.features.remote.workload import REMOTE_CALLS
from ..workloads.registry import features_of, main_of, parse_workloads, require_workloads
from .lasting import LASTING_FAULTS, LASTING_WORKLOADS, MEMBERS_MIN
from .plan import FOUNDING_FAULTS, NODES_MAX
from .scenarios import FAILPOINT_FAULTS, SCENARIOS

_SECONDS_MIN: Final = 0.1
_REAL_PAUSE_MS: Final = 200  # real time is costly


class Constraints(msgspec.Struct, frozen=True, kw_only=True):
    """The limits on a plan. The defaults are those of a campaign without options.

    Attributes:
        only: The values that a factor of ``planner.TABLE`` may have, which then have equal weights. Repeat a
            value to raise its weight. No values turn the factor off.
        kinds: The kinds of fault that a schedule may have.
        features: The feature workloads that every run has, at full speed.
        feature_count: How many the planner adds, apart from those for state machines and ``spread``.
        seconds: The duration of the faults, in a single phase. None fits it to the faults.
        clients: Their number. None leaves it to the planner.
        pause_ms: As in ``Plan``. None leaves it to the planner.
    """

    only: Mapping[str, Sequence[str]] = {}
    kinds: frozenset[str] = frozenset(KINDS)
    features: tuple[str, ...] = ()
    feature_count: int = 3
    seconds: float | None = None
    clients: int | None = None
    pause_ms: int | None = None

    def with_only(self, **values: Sequence[str]) -> Constraints:
        """Return constraints in which these factors have only these values."""
        return replace(self, only={**self.only, **values})

    def with_defaults(self, **values: Sequence[str]) -> Constraints:
        """Like ``with_only``, but leave a factor as it is if it already has a constraint."""
        return replace(self, only={**values, **self.only})

    def outside_simulator(self) -> Constraints:
        """Return constraints without the rows that only the simulator supports."""
        factors = ("start", "machine", "spread", "bridges", "settings", "runbook", "noise", "extra", "knob")
        constraints = replace(self, pause_ms=_REAL_PAUSE_MS)
        return constraints.with_only(pattern=("random",), **dict.fromkeys(factors, ()))

    def allows(self, kind: str) -> bool:
        """Return whether a schedule may have this kind. "crash-at-point" allows "crash-at-point:NAME"."""
        return kind in self.kinds or kind.partition(":")[0] in self.kinds


def parse_constraints(
    faults: str = "all", workloads: str = "", sizes: Sequence[int] = (), seconds: float | None = None
) -> Constraints:
    """Return the constraints of the options ``--faults``, ``--workload``, ``--nodes`` and ``--seconds``.

    Raises:
        ValueError: A name is unknown, a number is out of range, or no plan satisfies all options.
    """
    if not all(1 <= size <= NODES_MAX for size in sizes):
        raise ValueError(f"need cluster sizes from 1 to {NODES_MAX}, got {', '.join(map(str, sizes))}")
    if seconds is not None and not _SECONDS_MIN <= seconds < inf:
        raise ValueError(f"need a finite duration of at least {_SECONDS_MIN} seconds, got {seconds}")
    names = parse_workloads(workloads)
    require_workloads(names)
    main = main_of(names)

    constraints = replace(_parse_faults(faults), features=features_of(names), seconds=seconds)
    if sizes:
        constraints = constraints.with_only(size=[str(size) for size in sizes])
    if names:
        constraints = constraints.with_only(machine=(), spread=(), feature=(), bridges=())
    if main:
        constraints = constraints.with_only(main=(main,))
    if main.endswith(".py"):
        constraints = _for_workload_file(constraints)

    has_enough_members = not sizes or max(sizes) >= MEMBERS_MIN
    has_light_load = main in ("", *LASTING_WORKLOADS) and set(constraints.features) <= {MIRRORS, REMOTE_CALLS}
    if has_enough_members and has_light_load and seconds is None:
        return constraints
    if constraints.only.get("lasting"):
        raise ValueError(
            f"a lasting fault needs at least {MEMBERS_MIN} members, has its own duration, and runs only with "
            f"one of the workloads {', '.join(LASTING_WORKLOADS)}, and optionally {MIRRORS} and "
            f"{REMOTE_CALLS}"
        )
    return constraints.with_only(lasting=())


def _for_workload_file(constraints: Constraints) -> Constraints:
    """Keep what a file's own faults and checks may assume: a fixed duration, a quorum, and usual limits."""
    patterns = ("overlapping",) if "scenario" in constraints.only else ("random", "overlapping")
    constraints = constraints.with_only(pattern=patterns, settings=(), extra=(), runbook=())
    return constraints.with_defaults(size=("3", "5"))


def _parse_faults(text: str) -> Constraints:
    if text == "all":
        return Constraints()
    prefix, _, names = text.partition(":")
    if prefix == "lasting":
        lasting = _parse_names("lasting fault", names, LASTING_FAULTS)
        return Constraints().with_only(pattern=("lasting",), lasting=lasting)
    if prefix == "scenarios":
        scenarios = _parse_names("scenario", names, SCENARIOS)
        patterns = ("overlapping", "scenario")
        return Constraints().with_only(pattern=patterns, scenario=scenarios, noise=(), extra=(), runbook=())
    random_kinds = parse_kinds(text)
    require_campaign_kinds(random_kinds)
    # In a list such as "all,-clock", "all" also allows the kinds that only rows and workloads bring.
    words = [",".join(KINDS) if word.strip() == "all" else word for word in text.split(",")]
    constraints = Constraints(kinds=frozenset(parse_kinds(",".join(words))))
    failpoints = tuple(filter(constraints.allows, FAILPOINT_FAULTS))
    constraints = constraints.with_only(founding=("", *filter(constraints.allows, FOUNDING_FAULTS)))
    return constraints.with_only(kind=random_kinds, failpoint=failpoints, lasting=(), runbook=())


def _parse_names(what: str, text: str, known: Collection[str]) -> tuple[str, ...]:
    """Return the comma-separated names, or all that are known if ``text`` is empty."""
    names = split_list(text) or tuple(known)
    for name in names:
        if name not in known:
            raise ValueError(unknown_name_message(what, name, known))
    return names
