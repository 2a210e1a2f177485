"""Give each member its own settings, and other ones at each restart, as in a rolling change of flags.

Safety must not depend on members having equal settings. The settings here vary around those of the run
(``knobs``), so that a run that needs a short log or a fast failover still has one.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from tercet.net.config.member_config import MemberConfig

from ..engine.seeds import stream

#: Heartbeat intervals and election timeouts in ms. Every interval is well below every timeout.
_TIMINGS: Final = ((100, 1000), (150, 900), (100, 500), (100, 500), (60, 300))
#: Sizes that a member halves or doubles, with their minimums.
_SIZES: Final = {
    "snapshot_count": 5,
    "snapshot_catchup_entries": 2,
    "wal_segment_bytes": 4096,
    "value_cache_bytes": 0,
    "compaction_batch_limit": 1,
}
#: The probability that each of these features is enabled on a member.
_FEATURES: Final = {
    "read_only_lease": 0.7,
    "pre_vote": 0.8,
    "strict_reconfig_check": 0.2,
    "enable_v2": 0.3,
}
#: Small values for the limits that the clients of a member share, as keys of ``MemberConfig.limits``.
SHARED_LIMITS: Final = {
    "peer_calls": (1, 2, 4),
    "pending_renewals": (4, 16),
    "watcher_events": (1, 5),
    "watch_stall_ms": (200, 500),
    "watch_retention_ms": (1000,),
    "waiting_bytes": (20_000,),
}
_SMALL_LIMIT_PROBABILITY: Final = 0.5
#: Values for the flags that change how a member schedules its work and treats its connections.
_TUNING: Final = {
    "auto_defrag": (False,),
    "compaction_sleep_interval": (0.001, 0.05),
    "enable_lease_checkpoint_persist": (True,),
    "grpc_keepalive_interval": (1.0, 2.0),
    "grpc_keepalive_min_time": (1.0,),
    "grpc_keepalive_timeout": (2.0, 5.0),
    "max_concurrent_streams": (64,),
    "stop_grpc_service_on_defrag": (True,),
}
_TUNING_PROBABILITY: Final = 0.2
_SEPARATE_WAL_PROBABILITY: Final = 0.3
_NO_QUOTA: Final = -1


def generate_layout(seed: int) -> dict[str, Any]:
    """Return the ``MemberConfig`` fields for the members' directories, which no restart may change."""
    has_separate_wal = stream(seed, "settings/layout").random() < _SEPARATE_WAL_PROBABILITY
    return {"wal_dir": "/wal"} if has_separate_wal else {}


def generate_settings(config: MemberConfig, rng: random.Random, *, fixed: Collection[str]) -> dict[str, Any]:
    """Return ``MemberConfig`` fields for one start of one member.

    Args:
        config: The settings of the run. No member gets a longer election timeout.
        fixed: Fields that the workloads need on every member. The result omits them.
    """
    heartbeat_ms, election_ms = _generate_timing(rng, election_ms_max=config.election_timeout_ms)
    settings: dict[str, Any] = {"heartbeat_interval_ms": heartbeat_ms, "election_timeout_ms": election_ms}
    for name, minimum in _SIZES.items():
        settings[name] = max(minimum, int(getattr(config, name) * rng.choice((0.5, 1, 2))))
    for name, probability in _FEATURES.items():
        settings[name] = rng.random() < probability
    settings["max_request_bytes"] = config.max_request_bytes // rng.choice((1, 2))
    settings["auth_token_ttl"] = rng.choice((1, 2)) * config.auth_token_ttl
    settings["quota_backend_bytes"] = rng.choice((config.quota_backend_bytes, 1 << 30, _NO_QUOTA))
    if "enable_lease_checkpoint" not in fixed and rng.random() < 0.3:
        settings["enable_lease_checkpoint"] = True
        settings["lease_checkpoint_interval"] = rng.choice((1.0, 2.0))
    small_limits = _sample_settings(rng, SHARED_LIMITS, _SMALL_LIMIT_PROBABILITY)
    # The limits of the run take precedence.
    settings["limits"] = {**small_limits, **config.limits}
    settings |= _sample_settings(rng, _TUNING, _TUNING_PROBABILITY)
    return {name: value for name, value in settings.items() if name not in fixed}


def _generate_timing(rng: random.Random, election_ms_max: int) -> tuple[int, int]:
    """Return a heartbeat interval and an election timeout in ms: the shortest if none is short enough."""
    allowed = [(heartbeat, election) for heartbeat, election in _TIMINGS if election <= election_ms_max]
    return rng.choice(allowed or _TIMINGS[-1:])


def _sample_settings(
    rng: random.Random, candidates: Mapping[str, Sequence[object]], probability: float
) -> dict[str, object]:
    """Select each setting with this probability, and give it one of its candidate values."""
    settings = {}
    for name, values in candidates.items():
        if rng.random() < probability:
            settings[name] = rng.choice(values)
    return settings
