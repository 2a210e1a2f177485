"""Fault schedules that people write: their text form, and their validation.

``pause@120+400:c1`` pauses c1 at 120 ms for 400 ms. ``latency@0+900:n1=50`` has the amount 50. Several
hosts are joined with ``/``. A trigger follows ``~``:

- ``kill@0+400:a~send3:a/b`` kills a after its third send to b, and ``~send3+5:a/b`` does so 5 ms later.
- ``kill@0+400:a^write3:a`` kills a right before its third write, and ``pause@0+400:a^send3:a`` pauses it
  right before its third send.
- ``power-cut@500+60:self~log-truncated1+1`` names a coverage mark, with hyphens for spaces. Without a host, a
  trigger counts the events of all members.
- ``moving-cut@0+900:self/peer1~change2:a|b|c/role=leader`` cuts the second new leader among a, b and c off
  from the next of these hosts.

A fault that cannot fire would make a run pass without testing anything, so it is an error.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from math import inf
from typing import Final

from tercet.core.suggest import unknown_name_message

from .catalog import KINDS, LEADER, Fault, Schedule
from .triggers import (
    ANY_OF,
    CUE_EVENTS,
    EVENTS,
    IMPOSSIBLE_EVENTS,
    OTHER,
    SELF,
    TEST_EVENTS,
    peer_placeholders,
)

#: The events by their names in the text form.
_EVENTS_BY_TEXT: Final = {event.replace(" ", "-"): event for event in (*EVENTS, *IMPOSSIBLE_EVENTS)}
_FAULT: Final = re.compile(
    r"(?P<kind>[\w.:-]+)@(?P<at>\d+)(\+(?P<duration>\d+))?(:(?P<targets>[^=~^]+))?(=(?P<amount>-?\d+))?"
    r"((?P<when>[~^])(?P<event>[\w./-]+?)(?P<count>[1-9]\d*)(\+(?P<lag>\d+))?"
    r"(:(?P<host>[^/]*)(/(?P<peer>.+))?)?)?"
)
_TARGET_COUNTS: Final = {"one": 1, "leader": 1, "client": 1, "pair": 2}


def format_fault(fault: Fault) -> str:
    """Return the text form of a fault."""
    text = f"{fault.kind}@{fault.at}"
    if fault.duration:
        text += f"+{fault.duration}"
    if fault.targets:
        text += f":{'/'.join(fault.targets)}"
    if fault.amount:
        text += f"={fault.amount}"
    if not fault.event:
        return text
    text += "^" if fault.is_before else "~"
    text += f"{fault.event.replace(' ', '-')}{fault.count}"
    if fault.lag:
        text += f"+{fault.lag}"
    if fault.host or fault.peer:
        text += f":{fault.host}"
    if fault.peer:
        text += f"/{fault.peer}"
    return text


def read_faults(text: str, events: Collection[str] = EVENTS) -> Schedule:
    """Parse faults in the text form, separated by commas. See ``read_fault``."""
    return tuple(read_fault(part, events) for part in text.split(","))


def read_fault(text: str, events: Collection[str] = EVENTS) -> Fault:
    """Parse the text form of a fault. ``events`` has those that the run can have.

    Raises:
        ValueError: The text is malformed, or the fault could not fire in any run.
    """
    parts = _FAULT.fullmatch(text)
    if parts is None:
        raise ValueError(
            "expected KIND@BEGIN+DURATION:HOSTS=AMOUNT with times in ms, and optionally a trigger such as "
            f"~send3:HOST/PEER, got {text!r}"
        )
    event = parts["event"] or ""
    if event and event not in _EVENTS_BY_TEXT:
        raise ValueError(unknown_name_message("event", event, (name.replace(" ", "-") for name in events)))
    fault = Fault(
        at=int(parts["at"]),
        kind=parts["kind"],
        duration=int(parts["duration"] or 0),
        targets=tuple(parts["targets"].split("/")) if parts["targets"] else (),
        amount=int(parts["amount"] or 0),
        event=_EVENTS_BY_TEXT.get(event, ""),
        host=parts["host"] or "",
        peer=parts["peer"] or "",
        count=int(parts["count"] or 1),
        lag=int(parts["lag"] or 0),
        is_before=parts["when"] == "^",
    )
    require_valid_schedule([fault], events=events)
    return fault


def require_valid_schedule(
    schedule: Iterable[Fault],
    hosts: Collection[str] | None = None,
    seconds: float = inf,
    events: Collection[str] = EVENTS,
) -> None:
    """Raise ``ValueError`` for the first fault that cannot fire. See ``fault_problem`` for the arguments."""
    for fault in schedule:
        problem = fault_problem(fault, hosts, seconds, events)
        if problem:
            raise ValueError(f"the fault {format_fault(fault)} is invalid: {problem}")


def fault_problem(
    fault: Fault, hosts: Collection[str] | None, seconds: float, events: Collection[str] = EVENTS
) -> str:
    """Return why a fault cannot fire, or "" if it can.

    Args:
        hosts: All hosts that the run can have, with ``LEADER`` if it has members. None accepts any name.
        seconds: The length of the fault phase.
        events: Those that the run can have.
    """
    if fault.kind not in KINDS:
        return unknown_name_message("fault", fault.kind, KINDS)
    if fault.at < 0 or fault.duration < 0:
        return "it needs at >= 0 and duration >= 0"
    end_ms = round(seconds * 1000, 3)  # without the error of the float
    if fault.at > end_ms:
        return f"it starts at {fault.at / 1000:g} s, but the run ends at {seconds:g} s"
    if fault.event and fault.at + fault.lag > end_ms:
        earliest = (fault.at + fault.lag) / 1000
        return f"with its lag, it starts at {earliest:g} s or later, but the run ends at {seconds:g} s"
    return _trigger_problem(fault, events) or target_problem(fault) or _host_problem(fault, hosts)


def _trigger_problem(fault: Fault, events: Collection[str]) -> str:
    """Return why a fault's trigger is invalid, or "". A fault without one must not set its fields."""
    if not fault.event:
        without_trigger = Fault(fault.at, fault.kind, fault.duration, fault.targets, fault.amount)
        has_target_of_trigger = SELF in fault.targets or OTHER in fault.targets
        if fault != without_trigger or has_target_of_trigger:
            return f'it needs an event for host, peer, count, lag, is_before, "{SELF}" or "{OTHER}"'
        return ""
    if fault.event in IMPOSSIBLE_EVENTS:
        return f"its event cannot occur, because {IMPOSSIBLE_EVENTS[fault.event]}"
    if fault.event not in events:
        is_of_tests = fault.event in TEST_EVENTS
        return (
            "its trigger needs a simulated test"
            if is_of_tests
            else unknown_name_message("event", fault.event, events)
        )
    if fault.count < 1 or fault.lag < 0:
        return f"a trigger needs count >= 1 and lag >= 0, got {fault.count} and {fault.lag}"
    if fault.peer and fault.event not in ("send", "receive", *CUE_EVENTS):
        return "only a send or a receive has a peer"
    if fault.is_before and not _can_precede_its_event(fault):
        return (
            "a fault can start only right before a write or a sync, or pause the sender right before a send,"
            " without a lag"
        )
    return ""


def _can_precede_its_event(fault: Fault) -> bool:
    """Return whether the simulator can start a fault right before the event that triggers it."""
    if fault.lag:
        return False
    if fault.event == "send":
        targets_sender = fault.targets in ((fault.host,), (SELF,))
        return KINDS[fault.kind].aimed_as == "pause" and targets_sender
    return fault.event in ("write", "sync")


def target_problem(fault: Fault) -> str:
    """Return why a fault has the wrong number of targets, or ""."""
    targets = KINDS[fault.kind].targets
    needed = _TARGET_COUNTS.get(targets)
    if needed is not None and len(fault.targets) != needed:
        return f"it needs {needed} target{'s' if needed > 1 else ''}, got {len(fault.targets)}"
    if targets == "some" and not fault.targets:
        return "it needs at least 1 target"
    return ""


def _host_problem(fault: Fault, hosts: Collection[str] | None) -> str:
    """Return why a target or a host of the trigger does not exist in a run with ``hosts``, or ""."""
    if hosts is None:
        return ""
    has_members = LEADER in hosts
    if fault.event and not fault.host and not has_members:
        return "its trigger needs a host, because the run has no members"
    if LEADER in (fault.host, fault.peer):
        return f'a trigger cannot count the events of "{LEADER}"; omit the host to count those of all members'
    trigger_hosts = fault.host.split(ANY_OF) if fault.host else []
    placeholders = (SELF, OTHER, *peer_placeholders(len(trigger_hosts)))
    targets = [name for name in fault.targets if name not in placeholders]
    if fault.peer and fault.event not in CUE_EVENTS:
        trigger_hosts.append(fault.peer)
    for name in (*targets, *trigger_hosts):
        if name not in hosts:
            return unknown_name_message("host", name, hosts)
    return ""
