"""Parse ``--feature-gates``, which replaced several boolean flags in etcd 3.6.

The syntax and error messages match the library that etcd uses. A gate without a corresponding flag tunes
etcd's implementation; it is accepted and has no effect.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from ..common.user_input import split_list
from .goflags.go_format import parse_bool


class _Gate(NamedTuple):
    stage: str  # ALPHA or BETA; BETA gates are enabled by default
    flag: str = ""


_GATES: Final[Mapping[str, _Gate]] = {
    "CompactHashCheck": _Gate("ALPHA", "compact-hash-check-enabled"),
    "FastLeaseKeepAlive": _Gate("BETA"),
    "InitialCorruptCheck": _Gate("ALPHA", "initial-corrupt-check"),
    "LeaseCheckpoint": _Gate("ALPHA", "enable-lease-checkpoint"),
    "LeaseCheckpointPersist": _Gate("ALPHA", "enable-lease-checkpoint-persist"),
    "PriorityRequest": _Gate("ALPHA"),
    "SetMemberLocalAddr": _Gate("ALPHA", "set-member-localaddr"),
    "StopGRPCServiceOnDefrag": _Gate("ALPHA", "stop-grpc-service-on-defrag"),
    "TxnModeWriteWithSharedBuffer": _Gate("BETA", "txn-mode-write-with-shared-buffer"),
}
#: The gate that sets all gates of a stage.
_GROUPS: Final = {"ALPHA": "AllAlpha", "BETA": "AllBeta"}


def parse_gates(text: str) -> tuple[str, ...]:
    """Validate ``Gate=true,Other=0`` and return its items as ``Gate=True``, ``Other=False``.

    Raises:
        ValueError: A gate is unknown or its value is not a boolean.
    """
    items = []
    for part in split_list(text):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        if not equals:
            raise ValueError(f"missing bool value for {name}")
        if name not in _GATES and name not in _GROUPS.values():
            raise ValueError(f"unrecognized feature gate: {name}")
        try:
            items.append(f"{name}={parse_bool(value)}")
        except ValueError as reason:
            raise ValueError(f"invalid value of {name}={value}, err: {reason}") from None
    return tuple(items)


def _settings(items: Iterable[str]) -> dict[str, bool]:
    """Return the gates that ``items`` set. An explicit gate overrides its group."""
    given = {item.partition("=")[0]: item.endswith("=True") for item in items}
    by_group = {}
    for name, gate in _GATES.items():
        group = _GROUPS[gate.stage]
        if group in given:
            by_group[name] = given[group]
    return by_group | given


def gate_flags(items: Iterable[str]) -> dict[str, bool]:
    """Return the flags that the result of ``parse_gates`` sets."""
    settings = _settings(items)
    return {gate.flag: settings[name] for name, gate in _GATES.items() if gate.flag and name in settings}


def gate_states(items: Iterable[str], flag: Callable[[str], bool]) -> tuple[tuple[str, str, bool], ...]:
    """Return (name, stage, enabled) for every gate. ``flag`` returns the final value of a boolean flag."""
    settings = _settings(items)
    states = [(name, stage, settings.get(name, False)) for stage, name in _GROUPS.items()]
    for name, gate in _GATES.items():
        is_default_on = gate.stage == "BETA"
        is_enabled = flag(gate.flag) if gate.flag else settings.get(name, is_default_on)
        states.append((name, gate.stage, is_enabled))
    return tuple(states)
