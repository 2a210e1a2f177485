"""The built-in workloads: their clients, checkers and needs, and how a run selects and combines them.

A run has one main workload, whose history is checked against a model after the run. Any number of feature
workloads (``features.base``) run next to it on private keys and check their own responses.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from importlib import import_module
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

import trio

from tercet.core.suggest import unknown_name_message
from tercet.net.common.user_input import split_list
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.faults.catalog import KINDS, LEADER, Fault, Schedule
from tercet.sim.faults.knobs import draw_value

from ..history.format import Header, History
from . import features as feature_modules
from .fixed_rate.driver import FIXED_RATE, Loads
from .fixed_rate.kinds import Orders
from .kv import KvClient, Requests, lease_client
from .recorder import Recorder
from .registers import Registers, run_registers
from .v2 import run_v2
from .workload import FEATURES, Workload

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext


ANY: Final = "any"  # stands for the main workload that the seed selects
#: The key "1.2" belongs to the second lease of client 1.
_ON_LEASED_KEYS: Final = Requests(
    {"put": 3, "cas": 3, "get": 2, "list": 2}, keys=("0.1", "1.2", "2.3"), bursts=(1, 2), plain=True
)
_ALL_KINDS: Final = Requests(
    {"put": 30, "get": 10, "range": 26, "delete": 6, "cas": 8, "swap": 4, "txn": 16, "fill": 1}
)

# The order determines which workload a seed selects.
_MAIN: Final = (
    Workload(
        "mix",
        KvClient(_ALL_KINDS, maintenance=True, gateway=True),
        knobs={"range.page_keys": (1, 3, 1000), "history.long": (2, 5)},
        weight=3,
        summary="Puts, deletes, ranges, transactions, and serializable and historical reads.",
    ),
    Workload(
        "register",
        KvClient(Requests({"put": 50, "get": 50}, keys=2, bursts=(1,), plain=True), watchers=0),
        summary="Puts and gets on 2 keys.",
    ),
    Workload(
        "txn",
        KvClient(Requests({"cas": 50, "swap": 20, "get": 20, "delete": 10}, keys=3), watchers=1),
        summary="Mostly compare-and-swap transactions, on 3 keys.",
    ),
    Workload(
        "append",
        KvClient(Requests({"append": 60, "get": 40}, keys=2), watchers=1),
        bursts=("stalled-readers",),
        summary="Appends and gets on 2 keys.",
    ),
    Workload(
        "lease-expiry",
        lease_client((2, 4), _ON_LEASED_KEYS),
        scenarios=("leader-flap",),
        bursts=("pause", "slow-apply"),
        needs_calm=True,
        summary="Keys attached to leases that are renewed or left to expire. Other clients overwrite some.",
    ),
    Workload(
        "lease-checkpoint",
        lease_client(ttls=(12, 13)),
        options={"enable_lease_checkpoint": True, "lease_checkpoint_interval": 0.5},
        scenarios=("leader-transfers",),
        seconds=24,
        weight=0.6,
        summary="The same with lease checkpoints, which replicate the remaining TTL.",
    ),
    Workload(
        "watch",
        KvClient(
            Requests({"put": 60, "delete": 18, "swap": 12, "get": 10}),
            watchers=5,
            gateway=True,
        ),
        knobs={
            "watch.chunk_bytes": (50, 500, 100_000),
            "limits.watcher_events": (1, 1, 5, 1000),
            "watch.read_events": (1, 5),
            # With a small burst, events wait in the send queue.
            "http2.burst_bytes": (100, 100, 256 << 10),
        },
        bursts=("stalled-readers",),
        weight=2,
        summary="Mostly writes, observed by 5 watchers.",
    ),
    Workload(
        "quota",
        KvClient(Requests({"put": 60, "swap": 10, "get": 20, "range": 5, "delete": 5}), watchers=1),
        options={"quota_backend_bytes": 48 << 10},
        summary="Writes against a 48 KiB quota, the NOSPACE alarm, and recovery from it.",
    ),
    Workload(
        "machine-register",
        # A client hedges after a share of its timeout, which must be shorter than most faults.
        KvClient(run_registers, watchers=0, request_seconds=1.5),
        checker="cas-register",
        options={"machines": (definition_of(Registers),)},
        weight=2,
        summary="Registers in a state machine and in keys. The tasks of a host share one `tercet.Client`.",
    ),
    Workload(
        "v2",
        run_v2,
        checker="v2",
        options={"enable_v2": True},
        wall_clock=True,
        weight=0.5,
        summary="Key operations through the v2 API.",
    ),
    Workload(
        "kubernetes",
        KvClient(Requests({"cas": 45, "drop": 10, "get": 25, "list": 20}, plain=True), limited=True),
        drawn=False,
        summary="Only the requests that Kubernetes needs.",
    ),
    Workload(
        FIXED_RATE,
        Loads(),
        checker="load",
        # A client's token expires on the other members, as it does in a service that has run for minutes.
        options={"machines": (definition_of(Orders),), "auth_token_ttl": 2},
        weight=0.7,
        summary="Calls of every kind at a [fixed arrival rate](#load-at-a-fixed-rate), also after healing.",
    ),
)


def _load_features() -> list[Workload]:
    """Import every module of ``features``. Sort by name, so that the import order cannot change a seed."""
    for module in pkgutil.walk_packages(feature_modules.__path__, f"{feature_modules.__name__}."):
        import_module(module.name)
    return [FEATURES[name] for name in sorted(FEATURES)]


_ALL: Final = (*_MAIN, *_load_features())
WORKLOADS: Final[Mapping[str, Workload]] = MappingProxyType({workload.name: workload for workload in _ALL})


# -- selection ------------------------------------------------------------------------------------


def workload_names(*, features: bool) -> tuple[str, ...]:
    """Return the names of all feature workloads, or of all main workloads."""
    return tuple(workload.name for workload in _ALL if workload.is_feature == features)


def parse_workloads(text: str) -> tuple[str, ...]:
    """Split ``--workload`` into names. "all" stands for every feature workload; a file name is not split."""
    if text.endswith(".py"):
        return (text,)
    names: list[str] = []
    for name in split_list(text):
        if name == "all":
            names += workload_names(features=True)
        else:
            names.append(name)
    return tuple(dict.fromkeys(names))


def require_workloads(names: Sequence[str]) -> None:
    """Raise ``ValueError`` if a name is unknown or the workloads cannot run together. Load no file."""
    for name in names:
        if name.endswith(".py"):
            if len(names) > 1:
                raise ValueError(f"the workload file {name!r} cannot be combined with other workloads")
        elif name not in WORKLOADS and name != ANY:
            raise ValueError(unknown_name_message("workload", name, (*WORKLOADS, ANY, "your own FILE.py")))
    main = [name for name in names if name not in features_of(names)]
    if len(main) > 1:
        raise ValueError(f"a run has only one main workload, but got {', '.join(main)}")


def features_of(names: Iterable[str]) -> tuple[str, ...]:
    """Return the feature workloads among these names."""
    return tuple(workload.name for workload in _built_in(names) if workload.is_feature)


def main_of(names: Sequence[str]) -> str:
    """Return the main workload or workload file among these names, or "" if the seed selects it."""
    return next((name for name in names if name not in (ANY, *features_of(names))), "")


def _built_in(names: Iterable[str]) -> Iterator[Workload]:
    return (WORKLOADS[name] for name in names if name in WORKLOADS)


# -- needs ----------------------------------------------------------------------------------------


def is_limited(name: str) -> bool:
    """Return whether the workload uses only the API subset that Kubernetes needs."""
    return any(
        isinstance(workload.client, KvClient) and workload.client.limited for workload in _built_in([name])
    )


def needed_faults(names: Iterable[str], schedule: Schedule, run_ms: int) -> list[Fault]:
    """Return the ``faults`` and the ``bursts`` that these workloads need in addition to the schedule."""
    workloads = list(_built_in(names))
    return sorted((*_missing_faults(workloads, schedule, run_ms), *_bursts(workloads, run_ms)))


def _missing_faults(workloads: Sequence[Workload], schedule: Schedule, run_ms: int) -> Iterator[Fault]:
    """Yield a fault of each kind that the workloads need and the schedule lacks, from 5% of the run on."""
    amounts = {kind: amount for workload in workloads for kind, amount in workload.faults.items()}
    scheduled_kinds = {fault.kind for fault in schedule if not fault.event}
    start_ms = run_ms // 20
    for kind in amounts.keys() - scheduled_kinds:
        _, longest_ms = KINDS[kind].durations  # 0 for a fault that is a single event
        duration_ms = run_ms - start_ms if longest_ms else 0
        yield Fault(start_ms, kind, duration_ms, amount=amounts[kind])


def _bursts(workloads: Sequence[Workload], run_ms: int) -> Iterator[Fault]:
    """Yield each workload's bursts. Its first fills the third quarter of the run, its second the fourth."""
    quarter_ms = run_ms // 4
    for workload in workloads:
        for number, kind in enumerate(workload.bursts):
            _, largest_amount = KINDS[kind].amounts
            start_ms = run_ms // 2 + number * quarter_ms
            yield Fault(start_ms, kind, quarter_ms, targets=(LEADER,), amount=largest_amount)


def knobs_for(names: Iterable[str], knobs: Mapping[str, int], seed: int) -> dict[str, int]:
    """Return the knobs with those that these workloads need, which take precedence."""
    needed = {knob: values for workload in _built_in(names) for knob, values in workload.knobs.items()}
    return {**knobs, **{knob: draw_value(seed, knob, values) for knob, values in needed.items()}}


#: The feature workload to which the current task belongs; "" for the main workload.
CURRENT_FEATURE_NAME: Final[ContextVar[str]] = ContextVar("feature name", default="")


class WorkloadRun:
    """The clients and the history of one run; an experiment in the terms of ``sim.run``.

    Args:
        seed: Recorded in the history's header. Clients take their randomness from their own worlds.
        fast_clocks: See ``history.Header``.

    Attributes:
        options: The ``MemberConfig`` fields that the workloads need on every member.
        upgrade: The ``MemberConfig`` fields that change in a rolling restart, with their new values.
    """

    def __init__(self, seed: int, main: Workload, *features: Workload, fast_clocks: float = 0.0) -> None:
        """Combine the needs of the workloads, and start an empty history."""
        self._main = main
        self._features = features
        self.options: dict[str, Any] = {}
        self.upgrade: dict[str, Any] = {}
        for workload in (main, *features):
            self._add_options(workload)
        for workload in (main, *features):
            self._add_upgrade(workload)
        self.recorder = Recorder(
            Header(
                model=main.checker,
                seed=seed,
                fast_clocks=fast_clocks,
                features=tuple(feature.name for feature in features),
                retention=self.options.get("auto_compaction_retention", 0.0),
            )
        )

    def _add_options(self, workload: Workload) -> None:
        """Add to ``options``. A tuple, such as ``machines``, extends the earlier value; others replace it."""
        for field, value in workload.options.items():
            if isinstance(value, tuple):
                earlier = self.options.get(field, ())
                self.options[field] = tuple(dict.fromkeys((*earlier, *value)))
            else:
                self.options[field] = value

    def _add_upgrade(self, workload: Workload) -> None:
        """Add to ``upgrade``. Each new state machine replaces the one with its name, and the others stay."""
        for field, new_machines in workload.upgrade.items():
            old_machines = self.upgrade.get(field, self.options.get(field, ()))
            by_name = {machine.name: machine for machine in (*old_machines, *new_machines)}
            self.upgrade[field] = tuple(by_name.values())

    @property
    def operations(self) -> int:
        """The number of operations invoked so far."""
        return self.recorder.invoked

    def history(self) -> History:
        """Return the recorded history."""
        return self.recorder.history()

    async def client(self, context: ClientContext) -> None:
        """Run one client host's workloads until ``context.stop``, and finish their in-flight operations."""
        self.recorder.tries_again = context.should_retry
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_features, context)
            await self._main.client(self.recorder, context, self._main.pause_ms)

    async def _run_features(self, context: ClientContext) -> None:
        async with trio.open_nursery() as nursery:
            for position, feature in enumerate(self._features):
                # Each workload starts one host after the previous one, which spreads them over the hosts.
                if (context.number - position) % context.count < feature.hosts:
                    nursery.start_soon(self._run_feature, feature, context)

    async def _run_feature(self, feature: Workload, context: ClientContext) -> None:
        CURRENT_FEATURE_NAME.set(feature.name)
        await feature.client(self.recorder, context, feature.pause_ms)
