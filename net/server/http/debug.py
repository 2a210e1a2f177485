"""Debug endpoints: ``/debug/vars`` shows the Raft status and ``/config/local/log`` sets the log level.

etcd's ``/debug/vars`` also includes Go memory statistics, which have no equivalent here.
"""

from __future__ import annotations

import msgspec

from tercet.net.replica.replica import Replica
from tercet.net.telemetry.log import LEVELS
from tercet.net.world import Probe

from ..gateway.json_codec import dumps


class InvalidLogLevel(ValueError):
    """The request body does not specify a valid log level."""


class _Level(msgspec.Struct):
    Level: str = ""


def variables(replica: Replica) -> bytes:
    """Return the JSON body of ``/debug/vars``."""
    if replica.is_leader:
        state = "StateLeader"
    elif replica.is_learner:
        state = "StateLearner"
    else:
        state = "StateFollower"
    raft = {
        "id": f"{replica.member_id:x}",
        "term": replica.durable_term,
        "commit": replica.commit_index,
        "applied": replica.applied_index,
        "lead": f"{replica.durable_leader_id:x}",
        "raftState": state,
    }
    return f'{{\n"raft.status": {dumps(raft)}\n}}\n'.encode()


def set_log_level(probe: Probe, body: bytes) -> str:
    """Set the log level from a body such as ``{"Level":"DEBUG"}``, and return it.

    Raises ``InvalidLogLevel`` for a bad body. Does nothing if the probe has no log level.
    """
    try:
        requested = msgspec.json.decode(body, type=_Level).Level
    except (msgspec.DecodeError, RecursionError):
        raise InvalidLogLevel("Invalid json body") from None
    level = requested.lower()
    if level not in LEVELS:
        raise InvalidLogLevel(f"Invalid log level {requested}")
    set_level = getattr(probe, "set_log_level", None)
    if set_level is not None:
        set_level(level)
    return level
