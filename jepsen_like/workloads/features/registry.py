"""The registry of feature workloads: their names, their requirements, and their random selection."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from tercet.core.statemachine.definition import definition_of
from tercet.core.suggest import unknown_name_message
from tercet.sim.cluster import SIGNED_TOKENS
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import KINDS, Fault, Schedule

from ..clients.gateway import via_gateway
from ..recorder import Recorder
from .auth.permissions import run_permissions
from .auth.tokens import TOKEN_TTL_SECONDS, run_tokens
from .auto_compaction import RETENTION_SECONDS, run_auto_compaction
from .base import Iteration, run_feature
from .client_api import run_client_api
from .concurrency.lock import run_lock
from .concurrency.queues import run_queues
from .heavy_writes import run_heavy_writes
from .large_range import run_large_range
from .leases import run_leases
from .ledger import Ledger
from .membership import run_members
from .monotonic_reads import run_monotonic_reads
from .stale_read import run_stale_read
from .state_machine_upgrade import Tally, TallyNext, run_upgrades
from .state_machines import run_machines
from .v2.keys import run_v2_keys
from .v2.ttl import run_ttls
from .watchers import run_watchers

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext

__all__ = [
    "FEATURES",
    "FeatureSpec",
    "draw_features",
    "faults_for",
    "features_named",
    "knobs_for",
    "options_for",
    "run_features",
    "upgrade_for",
]


class FeatureSpec(msgspec.Struct, frozen=True):
    """The definition of one feature workload.

    Attributes:
        pause_ms: The maximum pause between two iterations; longer for expensive workloads.
        clients: The number of client hosts that run it.
        fault: A fault that the workload needs. It is active for nearly the whole run.
        sizes: Choices of small knob values (``sim.faults.knobs``) that trigger the behavior under test.
        by_gateway: Whether it may use the JSON gateway, which then supports all of its calls.
        upgrade: The ``MemberConfig`` fields that members have after a rolling restart.
        dated: Whether it also depends on the members' wall clocks.
        drawn: Whether simulated runs may select it at random. If not, it is meant for real processes, where
            its cost is low.
    """

    scene: Iteration
    pause_ms: int
    clients: int = 1
    fault: str = ""
    amount: int = 0  # the amount of ``fault``
    options: Mapping[str, Any] = {}  # fields of ``MemberConfig``
    sizes: Mapping[str, tuple[int, ...]] = {}
    by_gateway: bool = True
    upgrade: Mapping[str, Any] = {}
    dated: bool = False
    drawn: bool = True


FEATURES: Final[Mapping[str, FeatureSpec]] = MappingProxyType(
    {
        "v2-keys": FeatureSpec(run_v2_keys, 2000, options={"enable_v2": True}, by_gateway=False),
        "lock": FeatureSpec(run_lock, 400, clients=3),
        "stale-read": FeatureSpec(
            run_stale_read,
            500,
            fault="wan-latency",
            amount=40,
            by_gateway=False,
            sizes={"net.node.read_index.ROUNDS_IN_FLIGHT": (1, 1, 2)},
        ),
        "leases": FeatureSpec(run_leases, 500),
        "client-api": FeatureSpec(run_client_api, 1500),
        "machines": FeatureSpec(run_machines, 1500, options={"machines": (definition_of(Ledger),)}),
        "members": FeatureSpec(run_members, 800, options={"strict_reconfig_check": False}, by_gateway=False),
        "monotonic-reads": FeatureSpec(run_monotonic_reads, 20),
        "auto-compaction": FeatureSpec(
            run_auto_compaction, 500, options={"auto_compaction_retention": RETENTION_SECONDS}
        ),
        "permissions": FeatureSpec(run_permissions, 2000, fault="auth", by_gateway=False),
        "queues": FeatureSpec(run_queues, 800, clients=2),
        "large-range": FeatureSpec(
            run_large_range,
            2500,
            by_gateway=False,
            options={
                "corrupt_check_time": 0.9,
                "compact_hash_check_enabled": True,
                "compact_hash_check_time": 0.7,
            },
            sizes={
                "core.mvcc.incremental.FIRST_BATCH": (1,),
                "core.mvcc.incremental.PAGE_KEYS": (1, 3, 10),
                "limits.stream_queue_bytes": (500,),
                "net.client.rpc.framing.STREAM_WINDOW": (300,),
            },
        ),
        "heavy-writes": FeatureSpec(run_heavy_writes, 5, clients=4, drawn=False),
        "signed-tokens": FeatureSpec(
            run_tokens,
            500,
            fault="auth",
            by_gateway=False,
            dated=True,
            options={"auth_token": SIGNED_TOKENS},
        ),
        "tokens": FeatureSpec(
            run_tokens, 500, fault="auth", by_gateway=False, options={"auth_token_ttl": TOKEN_TTL_SECONDS}
        ),
        "ttls": FeatureSpec(run_ttls, 100, options={"enable_v2": True}, by_gateway=False, dated=True),
        "upgrades": FeatureSpec(
            run_upgrades,
            50,
            clients=3,
            fault="rolling-restart",
            options={"machines": (definition_of(Tally),)},
            upgrade={"machines": (definition_of(TallyNext),)},
        ),
        "watchers": FeatureSpec(
            run_watchers,
            500,
            options={"watch_progress_notify_interval": 1.0},
            sizes={
                "limits.stream_queue_bytes": (500,),
                "net.client.rpc.framing.STREAM_WINDOW": (300,),
                "net.server.services.watch_hub._MANY_EVENTS": (2, 10_000),
                "net.server.services.watcher._MAX_PENDING": (1, 5),
            },
        ),
    }
)
_MIN_FEATURES, _MAX_FEATURES = 1, 2  # number of features per seed
_GATEWAY_FRACTION: Final = 0.25  # fraction of eligible workloads that use the gateway


def draw_features(rng: random.Random) -> tuple[str, ...]:
    """Select the features of a run at random."""
    known = [name for name, feature in FEATURES.items() if feature.drawn]
    return tuple(sorted(rng.sample(known, min(len(known), rng.randint(_MIN_FEATURES, _MAX_FEATURES)))))


def features_named(text: str) -> tuple[str, ...] | None:
    """Parse ``--features``: comma-separated names, ``all`` or ``none``. Return None for "" (random).

    Raises:
        ValueError: A name is unknown. The message lists the valid names.
    """
    if not text:
        return None
    if text == "all":
        return tuple(FEATURES)
    names = () if text == "none" else tuple(name.strip() for name in text.split(","))
    for name in names:
        if name not in FEATURES:
            raise ValueError(unknown_name_message("feature", name, FEATURES))
    return names


def faults_for(features: Iterable[str], schedule: Schedule, seconds: float) -> Schedule:
    """Return the schedule with any missing faults that these features need."""
    last = round(seconds * 1000)
    needed = {FEATURES[name].fault: FEATURES[name].amount for name in features}
    missing = needed.keys() - {"", *(fault.kind for fault in schedule)}
    more = (
        Fault(last // 20, kind, last - last // 20 if KINDS[kind].durations[1] else 0, (), needed[kind])
        for kind in missing
    )
    return tuple(sorted((*schedule, *more)))


def knobs_for(features: Iterable[str], sizes: Mapping[str, int], seed: int) -> dict[str, int]:
    """Return the knobs with those that these features need. Existing overrides take precedence."""
    rng = stream(seed, "campaign/features/sizes")
    needed = {name: small for feature in features for name, small in FEATURES[feature].sizes.items()}
    return {**{name: rng.choice(small) for name, small in needed.items()}, **sizes}


def options_for(features: Iterable[str], others: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``MemberConfig`` fields for these features, merged with ``others``."""
    options = dict(others)
    for name in features:
        for field, value in FEATURES[name].options.items():
            both = (*options.get(field, ()), *value) if isinstance(value, tuple) else value
            options[field] = both
    return options


def upgrade_for(features: Iterable[str], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``options`` that change in a rolling restart, with their new values."""
    found: dict[str, Any] = {}
    for name in features:
        for field, value in FEATURES[name].upgrade.items():
            before = {one.name: one for one in found.get(field, options.get(field, ()))}
            found[field] = tuple({**before, **{one.name: one for one in value}}.values())
    return found


async def run_features(features: Sequence[str], recorder: Recorder, context: ClientContext) -> None:
    """Run the features assigned to this client host until a few seconds after ``setting.stop``."""
    async with trio.open_nursery() as nursery:
        for position, name in enumerate(features):
            feature = FEATURES[name]
            if (context.number - position) % context.count < feature.clients:
                rng = context.world.rng.stream(f"features/{name}/way")
                feature_context = (
                    via_gateway(context)
                    if feature.by_gateway and rng.random() < _GATEWAY_FRACTION
                    else context
                )
                nursery.start_soon(
                    run_feature, name, feature.scene, feature.pause_ms, recorder, feature_context
                )
