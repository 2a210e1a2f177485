"""The resource limits of one replica."""

from __future__ import annotations

from dataclasses import dataclass

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError


@dataclass(slots=True, kw_only=True)
class Limits:
    """Resource limits of one replica, in bytes, counts and seconds."""

    max_request_bytes: int
    request_timeout: float
    peer_timeout: float  # see ``MemberConfig.peer_timeout``
    # Fixed: only decides what is logged.
    slow_apply_seconds: float = 0.1  # warn if applying an entry or a batch takes longer
    apply_gap: int = 5000  # reject proposals above this many committed but unapplied entries
    waiting_bytes: int = 256 << 20  # total size of in-flight proposals
    learner_error: RpcError = rpc_errors.NOT_SUPPORTED_FOR_LEARNER  # rejects a proposal on a learner
    inbox_messages: int = 8192  # queued peer messages; the excess is dropped
    propose_bytes: int = 1 << 20  # size of one Propose event
