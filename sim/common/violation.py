"""``Violation``: what every checker reports, in the simulator, on real processes and in a history."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

import msgspec

from .objects import ObjectId


class Checker(StrEnum):
    """The checkers that observe a run directly. History checkers have the name of their model or workload."""

    INVARIANTS = "invariants"  # Raft's safety properties and rules, and bounds on its timeouts
    DRIVER = "driver"  # the rules for the code around the Raft core
    DURABILITY = "durability"
    DIVERGENCE = "divergence"
    CORRUPTION = "corruption"  # damage that the simulator injected must be detected
    RUNBOOK = "runbook"  # what an operator's procedure promises
    CRASH = "crash"
    LIVENESS = "liveness"
    ISOLATION = "isolation"  # simulated code must not reach the real host
    DETERMINISM = "determinism"
    HARNESS = "harness"


class Violation(msgspec.Struct, frozen=True):
    """A violated property. Two violations with the same ``cause()`` count as the same bug.

    Attributes:
        checker: A ``Checker``, or the name of a history checker or feature workload.
        property: The name of the property, such as "election safety". It contains no values of the run.
        detail: What happened, for people. No code may parse it.
        host: The member or client on which it happened, or "" if there is no single one.
        seconds: When it became visible, in seconds since the start of the run. None if the checks at the end
            of the run found it.
        is_hypothetical: It follows from events that the run did not have, such as a power cut at that time.
        objects: What it is about, the most specific first. A report tells the story of these objects.
        expected: The state that the property requires, for people; "" if ``detail`` already compares.
        seen: The state that the checker found instead; "" if ``expected`` is.
    """

    checker: str
    property: str
    detail: str
    host: str = ""
    seconds: float | None = None
    is_hypothetical: bool = False
    objects: tuple[ObjectId, ...] = ()
    expected: str = ""
    seen: str = ""

    def cause(self) -> tuple[str, str]:
        """Return the checker and the property."""
        return self.checker, self.property

    def __str__(self) -> str:
        return f"{self.property}{f' on {self.host}' if self.host else ''}: {self.detail}"


class Discrepancy(NamedTuple):
    """The finding of a failed check. Its caller adds the property, the host and the time.

    The attributes are those of ``Violation``, except that a component without a host is that of the
    violation's host.
    """

    detail: str
    objects: tuple[ObjectId, ...]
    expected: str = ""
    seen: str = ""

    def with_context(self, text: str, *objects: ObjectId) -> Discrepancy:
        """Return a copy whose detail begins with ``text``, and that has these further objects."""
        return self._replace(detail=text + self.detail, objects=(*self.objects, *objects))

    def with_objects(self, *objects: ObjectId) -> Discrepancy:
        """Return a copy that has these further objects."""
        return self._replace(objects=(*self.objects, *objects))

    def violation(
        self,
        checker: str,
        rule: str,
        host: str = "",
        seconds: float | None = None,
        *,
        is_hypothetical: bool = False,
    ) -> Violation:
        """Return the violation of the property ``rule``."""
        objects = tuple(dict.fromkeys(item.on_host(host) for item in self.objects))
        return Violation(
            checker, rule, self.detail, host, seconds, is_hypothetical, objects, self.expected, self.seen
        )


class NothingToCheck(ValueError):
    """No result in a history could have been wrong. A simulated test discards such a run, like ``assume``."""


class PropertyViolation(AssertionError):
    """A run violated a correctness property. ``name`` is the property, such as "linearizability".

    The checkers of a cluster's members raise it too, which means a bug in Tercet. They do not change a run.
    They do not fail a test with ``lying-disk``, and they stop if members of different incarnations of the
    cluster talk to each other. A replay and a test with ``@given`` always have them.

    A leak or a delay rarely makes a request fail, so these properties name the member and its counter or
    task:

    - "exact counters": A counter of admitted bytes or slots equals the sum over its holders.
    - "no lost wake-up": No task sleeps while its queue has work.
    - "bounded wait": Local work, such as WAL writes and applying, keeps advancing.
    - "followers catch up": After the clients have stopped, every member applies the leader's whole log.
    - "no work remains": Every counter, queue and lock then becomes zero, empty or free.

    Example::

        async def read():
            return "never written"

        history = tercet.History()
        await history.record(read)
        try:
            history.check("register")
        except tercet.PropertyViolation as violation:
            assert violation.name == "linearizability"
    """

    def __init__(self, name: str, details: str) -> None:
        super().__init__(name, details)
        self.name = name

    def __str__(self) -> str:
        return "Violated property: {}\n{}".format(*self.args)
