"""Parse etcd 3.6's ``--feature-gates``, which replaces several individual boolean flags.

The syntax and error messages match the library that etcd uses. A known gate without a corresponding flag is
accepted and has no effect.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ..goflags.go_format import parse_bool
from ..goflags.parser import FlagError

__all__ = ["feature_gates"]

#: Maps each gate to its flag, or to "" if it has none.
_GATES: Final[Mapping[str, str]] = {
    "CompactHashCheck": "compact-hash-check-enabled",
    "DistributedTracing": "",
    "InitialCorruptCheck": "initial-corrupt-check",
    "LeaseCheckpoint": "enable-lease-checkpoint",
    "LeaseCheckpointPersist": "enable-lease-checkpoint-persist",
    "MemoryMlock": "memory-mlock",
    "SetMemberLocalAddr": "set-member-localaddr",
    "StopGRPCServiceOnDefrag": "stop-grpc-service-on-defrag",
    "TxnModeWriteWithSharedBuffer": "txn-mode-write-with-shared-buffer",
}
_ALPHA: Final = (
    "CompactHashCheck",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
)
_BETA: Final = ("TxnModeWriteWithSharedBuffer",)
_GROUPS: Final[Mapping[str, tuple[str, ...]]] = {"AllAlpha": _ALPHA, "AllBeta": _BETA}


def feature_gates(text: str) -> dict[str, bool]:
    """Return the flags set by ``Gate=true,Other=false``. An explicit gate overrides its group.

    Raises:
        FlagError: A gate is unknown or its value is not a boolean.
    """
    given: dict[str, bool] = {}
    for part in filter(None, (one.strip() for one in text.split(","))):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        if not equals:
            raise _flag_error(text, f"missing bool value for {name}")
        if name not in _GATES and name not in _GROUPS:
            raise _flag_error(text, f"unrecognized feature gate: {name}")
        try:
            given[name] = parse_bool(value)
        except ValueError as reason:
            raise _flag_error(text, f"invalid value of {name}={value}, err: {reason}") from None
    for group, gates in _GROUPS.items():
        if group in given:
            given = {**dict.fromkeys(gates, given.pop(group)), **given}
    return {_GATES[name]: on for name, on in given.items() if _GATES[name]}


def _flag_error(text: str, reason: str) -> FlagError:
    return FlagError(f'invalid value "{text}" for flag -feature-gates: {reason}')
