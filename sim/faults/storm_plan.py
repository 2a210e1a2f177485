"""The plan of a storm, and its text form. ``sim.faults.storm`` carries it out.

``storm:a/b/c:timeout=325:unit=487:end=9000:longest=2000:faults=80`` is followed by the rules:

- ``:cut-off=50+16~change.role=leader`` cuts off 50% of the new leaders, after up to 16 ms.
- ``:restart=40~message.vote+sync`` has two cues.
- ``:delay+drop=10`` has no cue, and delays or drops 10% of all messages between the servers.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from tercet.core.suggest import unknown_name_message

#: The kind of fault with which a rule carries out each action.
CUT_ACTIONS: Final[Mapping[str, str]] = {"cut-off": "moving-cut", "cut-one": "moving-cut"}
HOST_ACTIONS: Final[Mapping[str, str]] = {
    "restart": "kill",
    "reboot": "power-cut",
    "stop": "kill",
    "pause": "pause",
    "slow": "slow-sender",
}
MESSAGE_ACTIONS: Final[Mapping[str, str]] = {
    "delay": "delay-message",
    "drop": "drop-message",
    "duplicate": "duplicate-message",
}
ACTIONS: Final[Mapping[str, str]] = {**CUT_ACTIONS, **HOST_ACTIONS, **MESSAGE_ACTIONS}
STORM_PREFIX: Final = "storm:"

_STORM: Final = re.compile(
    r"storm:(?P<servers>[^/:]+(/[^/:]+)+):timeout=(?P<timeout>[1-9]\d*):unit=(?P<unit>[1-9]\d*)"
    r":end=(?P<end>\d+):longest=(?P<longest>[1-9]\d*):faults=(?P<faults>\d+):(?P<rules>.+)"
)
_CUE: Final = r"(sync|(change|message)\.[^+]+)"
_RULE: Final = re.compile(
    rf"(?P<actions>[\w+-]+)=(?P<percent>100|[1-9]\d?)(\+(?P<lag>\d+))?(~(?P<cues>{_CUE}(\+{_CUE})*))?"
)


class Rule(msgspec.Struct, frozen=True):
    """What a storm does, and when.

    Attributes:
        actions: One for cuts or hosts, or any number for messages, of which each fault takes one.
        percent: How many of the cues or messages get a fault. A blind rule for cuts or hosts ignores it.
        lag_ms: The longest time between a cue and its fault.
        cues: Their names. A rule without any is *blind*: it acts at random times, or on all messages.
    """

    actions: tuple[str, ...]
    percent: int
    lag_ms: int = 0
    cues: tuple[str, ...] = ()

    @property
    def is_for_messages(self) -> bool:
        return all(action in MESSAGE_ACTIONS for action in self.actions)

    def __str__(self) -> str:
        lag = f"+{self.lag_ms}" if self.lag_ms else ""
        cues = f"~{'+'.join(self.cues)}" if self.cues else ""
        return f"{'+'.join(self.actions)}={self.percent}{lag}{cues}"


class StormPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What a storm needs besides the seed of its run.

    Attributes:
        servers: At least two hosts.
        timeout_ms: The estimated timeout of their protocol.
        unit_ms: The lengths of faults are multiples of it, but none exceeds ``longest_ms``.
        end_ms: No fault is chosen after this time, or once there are ``faults_max``.
    """

    servers: tuple[str, ...]
    timeout_ms: int
    unit_ms: int
    end_ms: int
    longest_ms: int
    faults_max: int
    rules: tuple[Rule, ...]

    def __str__(self) -> str:
        """Return the text form, which ``read_storm`` parses."""
        return (
            f"{STORM_PREFIX}{'/'.join(self.servers)}:timeout={self.timeout_ms}:unit={self.unit_ms}"
            f":end={self.end_ms}:longest={self.longest_ms}:faults={self.faults_max}"
            f":{':'.join(map(str, self.rules))}"
        )


def read_storm(text: str) -> StormPlan:
    """Parse the text form of a storm.

    Raises:
        ValueError: The text is invalid.
    """
    parts = _STORM.fullmatch(text)
    if parts is None:
        raise ValueError(
            f"expected storm:HOST/HOST:timeout=MS:unit=MS:end=MS:longest=MS:faults=COUNT:RULE, got {text!r}"
        )
    servers = tuple(parts["servers"].split("/"))
    if len(set(servers)) < len(servers):
        raise ValueError(f"the servers of a storm must differ, got {parts['servers']!r}")
    return StormPlan(
        servers=servers,
        timeout_ms=int(parts["timeout"]),
        unit_ms=int(parts["unit"]),
        end_ms=int(parts["end"]),
        longest_ms=int(parts["longest"]),
        faults_max=int(parts["faults"]),
        rules=tuple(map(_read_rule, parts["rules"].split(":"))),
    )


def _read_rule(text: str) -> Rule:
    parts = _RULE.fullmatch(text)
    if parts is None:
        raise ValueError(f"expected the rule of a storm as ACTION=PERCENT+LAG~CUE, got {text!r}")
    rule = Rule(
        actions=tuple(parts["actions"].split("+")),
        percent=int(parts["percent"]),
        lag_ms=int(parts["lag"] or 0),
        cues=tuple(parts["cues"].split("+")) if parts["cues"] else (),
    )
    for action in rule.actions:
        if action not in ACTIONS:
            raise ValueError(unknown_name_message("action", action, ACTIONS))
    if len(rule.actions) > 1 and not rule.is_for_messages:
        raise ValueError(f"only a rule for messages can have several actions, got {text!r}")
    return rule
