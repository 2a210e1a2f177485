"""Faults as data, and the record that describes a kind of fault. ``sim.faults.injectors`` has the records."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from enum import Flag, auto
from typing import Any, Final, Literal, TypeAlias

import msgspec

from tercet.net.common.failpoint_names import POINTS

#: The ``durations`` of a fault that has none.
INSTANT: Final = (0, 0)
NO_SPACE: Final = "no-space"
SHORT_WRITE: Final = "short-write"
IO_ERROR: Final = "io-error"
_DEFAULT_GRACE_MS: Final = 10_000  # as for ``docker stop``
#: "some" is at least one host, but not all. "pair" is a source and a destination. "all" names no hosts.
Targets: TypeAlias = Literal["one", "leader", "some", "pair", "client", "all"]
#: The basic kinds of fault that others can look like.
Symptom: TypeAlias = Literal["kill", "power-cut", "pause", "partition", "loss"]
#: The parts of a run on which faults act. The "message", "datagram" or "file call" is the next one. "one
#: program" spares the others of its host. A "member" must run, and "peer messages" must not be encrypted.
Subject: TypeAlias = Literal[
    "network", "message", "datagram", "dns", "files", "file call", "disk space", "clock", "one program",
    "member", "peer messages", "leadership", "membership", "quota", "campaign",
]  # fmt: skip


class Fault(msgspec.Struct, frozen=True, order=True, forbid_unknown_fields=True, omit_defaults=True):
    """One fault, which starts at a time or at an event. See ``docs/faults.md`` for the kinds.

    The events "call", "return", "await", "remote-start", "remote-end", "change" and "message", and the
    failpoints ``adopt.*``, need a simulated test. A mark that no member can reach, such as "configuration
    joint", is rejected. A command of an authenticated user counts as "entry AS_USER".

    Example::

        tercet.Fault(at=500, kind="power-cut", duration=800, targets=("leader",))
        tercet.Fault(at=0, kind="kill", duration=400, targets=("self",), event="send", host="a", count=3)

    In a replay argument, ``pause@0+500:self~change2:a/role=leader`` pauses ``a`` when its exposed ``role``
    becomes "leader" for the second time. ``kill@0+5:self~message1:a/type-vote`` kills it at its first message
    whose first words are "type" and "vote". Only words of at least four letters in the first 32 bytes count.

    Attributes:
        at: When it starts, in ms since the start of the fault phase. With ``event``, events count from then.
        kind: The name of its kind, such as "power-cut".
        duration: In ms; 0 for an instantaneous fault.
        targets: Host names. "leader" is the member that leads when the fault starts. With ``event``, "self"
            is the host on which the event has occurred, and "other" is the next member.
        amount: In the unit of the kind; 0 if it has none.
        event: "send", "receive", "write", "sync", a failpoint or another coverage mark such as "log
            truncated". "" starts the fault at ``at``, and leaves the remaining fields unused. "call" is right
            before a request to an embedded member starts, and "return" right before its result arrives.
            "await" is right after a task of ``spread``, ``work`` or ``serve`` begins to wait at another line.
            "remote-start" is right after a remote method starts, and "remote-end" right before its result or
            exception is sent. Both occur on the callee.
            "change" is a change of an exposed field, in a test with an invariant. "message" is a send.
        host: Count only the events of this host. "" counts those of all members. "a|b|c" counts those of
            three hosts, and the targets "peer1" and "peer2" are then the two that follow "self".
        peer: Count only the messages to or from this host. "" counts all. For "change", it is a field such
            as "log" or "role=leader". For "message", it is the first two words, joined by a hyphen.
        count: The fault starts at this occurrence of the event, from 1.
        lag: The ms between the event and the fault. With 0, a fault that acts on messages applies to the
            triggering send. Any other fault starts when a file call returns, at the host's next call, or
            when the program next waits.
        is_before: Start before the write or sync of a test's program takes effect. A pause of the sender can
            also start before a send. The message then leaves when the pause ends.

    Raises:
        ValueError: ``targets`` is a string.
    """

    at: int
    kind: str
    duration: int = 0
    targets: tuple[str, ...] = ()
    amount: int = 0
    event: str = ""
    host: str = ""
    peer: str = ""
    count: int = 1
    lag: int = 0
    is_before: bool = False

    def __post_init__(self) -> None:
        targets: object = self.targets
        if isinstance(targets, str):  # each of its characters would count as a host
            raise ValueError(f"targets must be a tuple of host names, such as ({targets!r},), not a string")


#: Takes a ``context.FaultContext``, a fault and its targets. Returns the function that heals it, or None.
Injector: TypeAlias = Callable[[Any, Fault, tuple[str, ...]], Callable[[], None] | None]


class Trait(Flag):
    """What generators, runners and checkers need to know about a kind of fault."""

    NONE = 0
    ARMED = auto()  # waits for a later operation, and counts as fired only then
    DESTRUCTIVE = auto()  # may lose acknowledged data, so it is never generated by default
    TESTBED = auto()  # aims at the programs of a test, not at members
    FOR_WORKLOADS = auto()  # generated only by name, or for the workloads that list it in ``bursts``
    REAL = auto()  # can be injected into real processes on one host
    LOCAL = auto()  # has an effect in a cluster of fewer than three members
    MEMBER_ONLY = auto()  # has no effect on a user's programs
    PROGRAM_ONLY = auto()  # has no effect on members or on the clients of a campaign
    ON_REQUEST = auto()  # only the built-in workloads tolerate it, so tests inject it only by name
    GENTLE = auto()  # leaves no interval in which leases are not timed or checkpointed
    WALL_CLOCK = auto()  # steps the wall clock
    CLOCK_LEAP = auto()  # steps the monotonic clock
    CLOCK_RATE = auto()  # changes the rate of the clocks by its amount in ppm
    ON_SEND = auto()  # acts on messages as they are sent, and delays them by its amount in ms
    ONLY_DELAYS = auto()  # loses no message, so it may also affect those of the test's own host
    ENDS_EARLY = auto()  # reconnects its target once that needs a snapshot, whatever its duration
    INBOUND = auto()  # cuts only the links to its target
    SPARES_TARGET = auto()  # its target is the only host that keeps all links
    GRACE_PERIOD = auto()  # stops programs, and its amount is the time in which they may shut down
    OPTIONAL_AMOUNT = auto()  # the amount 0 selects a default
    ADDS_MEMBER = auto()  # other faults may target the new member
    MOVES = auto()  # ends the previous fault of its kind


class Kind(msgspec.Struct, frozen=True):
    """A kind of fault. Other code reads these properties instead of testing its name or family.

    Attributes:
        effect: The injector's docstring, on one line.
        family: Swarm testing disables whole families.
        unit: The unit of the amount; "k" if it is an ordinal, as in "the k-th fsync".
        amounts: The inclusive range of generated amounts.
        durations: The inclusive range of generated durations in ms.
        acts_on: A simulated test that lacks this omits or rejects the fault. None if no code checks for it.
        symptom: The kind from which a program cannot distinguish it. Excluding that one excludes it too.
        aimed_as: The search aims it at the operations for which its rules name this kind, usually its own.
            With "", it starts only at random times.
        simpler: The kinds that shrinking tries instead, the simplest first. They lose less data, affect
            fewer hosts or links, or do not count operations.
        for_programs: The kinds that aim the same disk errors at single calls. Tests select them with it.
        knobs: Campaigns set these, because it would rarely have its effect without them.
        search_weight: How often tests start it at a random time, relative to other kinds.
        client_weight: How often campaigns inject it into a client, relative to other kinds; 0 for never.
        failpoint_amount_max: The largest generated amount if the name has the suffix ":FAILPOINT". 0 means
            that the kind accepts no such suffix.
    """

    inject: Injector
    effect: str
    family: str
    targets: Targets
    traits: Trait
    unit: str = ""
    amounts: tuple[int, int] = (0, 0)
    durations: tuple[int, int] = (200, 4000)
    acts_on: Subject | None = None
    symptom: Symptom | None = None
    aimed_as: str = ""
    simpler: tuple[str, ...] = ()
    for_programs: tuple[str, ...] = ()
    knobs: Mapping[str, int] = {}
    search_weight: int = 1
    client_weight: int = 0
    failpoint_amount_max: int = 0

    @property
    def is_amount_a_delay(self) -> bool:
        """The step of a clock and a grace period are in ms too, but are not delays."""
        return self.unit == "ms" and self.acts_on != "clock" and Trait.GRACE_PERIOD not in self.traits

    @property
    def can_outlast_lease(self) -> bool:
        """Whether it pauses a host, or cuts its links, for its whole duration."""
        return self.symptom in ("pause", "partition") and Trait.ENDS_EARLY not in self.traits

    @property
    def summary(self) -> str:
        """The first sentence of the effect, without markup and its period."""
        return self.effect.partition(". ")[0].removesuffix(".").replace("`", "")

    def describe_amount(self, amount: int) -> str:
        """Return an amount with its unit, or "" if the kind has none. The k-th event is "no. k"."""
        if self.unit == "k":
            return f"no. {amount}" if amount else ""
        return f"{amount} {self.unit}" if self.unit else ""


class _Kinds(dict[str, Kind]):
    """The kinds by name. A lookup also accepts a failpoint suffix, as in "disk-errors:wal.append.after".

    Iteration yields only the names without a suffix.
    """

    def __contains__(self, name: object) -> bool:
        return super().__contains__(name) or (isinstance(name, str) and failpoint_of(name) in POINTS)

    def __missing__(self, name: str) -> Kind:
        if failpoint_of(name) in POINTS:
            return self[name.partition(":")[0]]
        raise KeyError(name)


#: The kinds registered so far. Use ``catalog.KINDS``, which is complete and read-only.
REGISTERED: Final = _Kinds()


def failpoint_of(kind: str) -> str:
    """Return NAME for ``crash-at-point:NAME`` and ``disk-errors:NAME``, or "" for any other kind."""
    base, _, name = kind.partition(":")
    if name and base in REGISTERED and REGISTERED[base].failpoint_amount_max:
        return name
    return ""


def grace_period(fault: Fault) -> int:
    """Return for how many ms a fault lets programs shut down, or 0 if its kind has no grace period."""
    if Trait.GRACE_PERIOD not in REGISTERED[fault.kind].traits:
        return 0
    return fault.amount or _DEFAULT_GRACE_MS


def fault_kind(
    name: str, family: str, targets: Targets, traits: Trait = Trait.NONE, **properties: Any
) -> Callable[[Injector], Injector]:
    """Return a decorator that registers an injector as a kind of fault. ``Kind`` describes the arguments."""

    def register(inject: Injector) -> Injector:
        """Add the kind to ``REGISTERED``. The injector's docstring becomes its description."""
        assert name not in REGISTERED, f"the fault {name} is registered twice"
        effect = " ".join((inspect.getdoc(inject) or name).split())
        REGISTERED[name] = Kind(inject, effect, family, targets, traits, **properties)
        return inject

    return register
