"""Describers: the functions that turn the calls of a member's or a client's method into events.

A describer takes a ``DecisionLog`` and the arguments of its method. It runs up to its ``yield`` before the
method, and receives the ``Outcome`` there. One without a ``yield`` runs only before the method. It must not
change anything, wait, or draw a random number.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable, Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from tercet.net.replica.replica import Replica

from ...cluster import Cluster
from ...common.objects import Component, ObjectId
from ...recording.timeline import DecisionEvent, Importance, TimelineEvent
from ...world.host import Process
from ..messages import MessageReader, join_first

F = TypeVar("F", bound=Callable[..., Any])
_OBJECTS_MAX: Final = 500  # of one event


class Outcome(NamedTuple):
    """How a method has ended.

    Attributes:
        value: Its result, or None if it has raised.
        error: The message of its exception, or "" if it has returned.
    """

    value: Any = None
    error: str = ""


Description: TypeAlias = Generator[None, Outcome, None]


class Describer(NamedTuple):
    """A function that describes the calls of the method ``method`` of the class ``owner``."""

    owner: type
    method: str
    component: Component
    function: Callable[..., Description | None]


class Area:
    """The describers of one component."""

    def __init__(self, component: Component) -> None:
        self.component = component
        self.describers: list[Describer] = []

    def describes(self, owner: type, *methods: str) -> Callable[[F], F]:
        """Return a decorator that adds a describer for these methods."""

        def add(function: F) -> F:
            self.describers += (Describer(owner, method, self.component, function) for method in methods)
            return function

        return add


@dataclass(slots=True)
class RunRecord:
    """The state that the describers of one run share.

    Attributes:
        now: Returns the seconds since the start of the simulation.
        client_name: Returns the workload or the program whose task is running.
        memory: What describers keep between calls. Each key is a tuple that begins with the name of its use.
    """

    cluster: Cluster
    reader: MessageReader
    now: Callable[[], float]
    client_name: Callable[[], str]
    events: list[TimelineEvent]
    memory: dict[Hashable, Any]


class DecisionLog:
    """Adds the events of one component in the process that has called an observed method."""

    def __init__(self, run: RunRecord, process: Process, component: Component) -> None:
        self.run = run
        self.host = process.host.name
        self.clock = process.world.clock
        self._process = process
        self._component = component

    @property
    def replica(self) -> Replica | None:
        """The member on this host, or None. While a member starts, that can be its previous process."""
        return self.run.cluster.replicas.get(self.host)

    @property
    def memory(self) -> dict[Hashable, Any]:
        """Like ``RunRecord.memory``, but only for this process."""
        own: dict[Hashable, Any] = self.run.memory.setdefault(("process", self._process), {})
        return own

    def is_live(self, part: str, candidate: object) -> bool:
        """Return whether ``candidate`` is this attribute of the member's state, and not a checker's copy."""
        replica = self.replica
        return replica is not None and getattr(replica.machine, part, None) is candidate

    def role(self) -> str:
        """Return text such as "leader of term 3"."""
        replica = self.replica
        return (
            "a starting member" if replica is None else f"{replica.role.name.lower()} of term {replica.term}"
        )

    def member(self, member_id: int) -> str:
        """Return a member's name."""
        return self.run.reader.member(member_id)

    def host_at(self, address: str) -> str:
        """Return the name of the host that has an address such as "10.0.0.4:32768", or ""."""
        host = self.run.cluster.sim.network.names.owner_of(address.rpartition(":")[0])
        return "" if host is None else host.name

    def has_changed(self, key: Hashable, value: object, *, initial: object = None) -> bool:
        """Remember ``value``, and return whether it differs from this process's previous one for this key.

        The first value for a key is compared with ``initial``.
        """
        previous = self.memory.get(key, initial)
        self.memory[key] = value
        return bool(previous != value)

    def has_become_true(self, key: Hashable, condition: bool) -> bool:
        """Remember a condition, and return whether it holds now but did not in the previous such call."""
        return self.has_changed(key, condition, initial=False) and condition

    def add(
        self,
        pattern: str,
        *values: object,
        about: Iterable[ObjectId] = (),
        importance: Importance = Importance.ROUTINE,
        component: Component | None = None,
    ) -> None:
        """Add an event whose text is ``pattern`` with a value for each ``{}``. A float has three decimals.

        Events with equal patterns count as repetitions. So a word that distinguishes kinds of decision
        belongs in the pattern, and not among the values. Surplus values are ignored.

        Args:
            about: The objects that the event touches.
            component: None means the describer's own.
        """
        component = component or self._component
        objects = list(dict.fromkeys(about))[:_OBJECTS_MAX]
        if component == Component.CLIENT:
            objects.append(ObjectId.client(self.host, self.run.client_name()))
        texts = (f"{value:.3f}" if isinstance(value, float) else value for value in values)
        event = DecisionEvent(
            at=self.run.now(),
            host=self.host,
            component=component,
            decision=pattern.format(*texts),
            pattern=pattern,
            importance=importance,
            objects=(*objects, ObjectId.component(component, self.host)),
        )
        self.run.events.append(event)


def notable_if(condition: object) -> Importance:
    """Return ``NOTABLE`` if the condition holds, and ``ROUTINE`` otherwise."""
    return Importance.NOTABLE if condition else Importance.ROUTINE


def listed(items: Iterable[object]) -> str:
    """Return the first items and the last, or "none"."""
    return join_first([str(item) for item in items]) or "none"


def relative_time(seconds: float) -> str:
    """Return text such as "in 2.000 s" or, for a negative number, "0.400 s ago"."""
    return f"in {seconds:.3f} s" if seconds > 0 else f"{abs(seconds):.3f} s ago"
