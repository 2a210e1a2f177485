"""What one simulated test depends on besides its code, as a text that fits into a command.

``7`` is a seed without faults; ``7,pause@120+400:c1,latency@0+900:n1=50`` has a pause of c1 that begins after
120 ms and lasts 400 ms, and 50 ms more delay around n1. Hosts are joined by ``/``. ``7,pct`` lets tasks have
lasting priorities.
"""

from __future__ import annotations

import re

import msgspec

from tercet.core.suggest import no_such
from tercet.sim.faults.catalog import KINDS, Fault, Schedule

__all__ = ["TestPlan", "read_plan"]

_FAULT = re.compile(
    r"(?P<kind>[\w-]+)@(?P<at>\d+)(\+(?P<duration>\d+))?(:(?P<targets>[^=]+))?(=(?P<amount>-?\d+))?"
)


class TestPlan(msgspec.Struct, frozen=True):
    """A seed, the faults, and whether tasks have priorities (``sim.testbed.scheduler_hook.Priorities``)."""

    __test__ = False  # for pytest

    seed: int = 0
    schedule: Schedule = ()
    pct: bool = False

    def __str__(self) -> str:
        return ",".join([str(self.seed), *(["pct"] * self.pct), *map(_written, self.schedule)])


def _written(fault: Fault) -> str:
    duration = f"+{fault.duration}" if fault.duration else ""
    targets = f":{'/'.join(fault.targets)}" if fault.targets else ""
    amount = f"={fault.amount}" if fault.amount else ""
    return f"{fault.kind}@{fault.at}{duration}{targets}{amount}"


def read_plan(text: str) -> TestPlan:
    """The plan that ``str`` wrote, or a person.

    Raises:
        ValueError: it is none; the text says which part.
    """
    seed, *parts = text.strip().split(",")
    if not seed.isdecimal():
        raise ValueError(f"need a seed first, as in 7,pause@120+400:c1, got {seed!r}")
    pct = parts[:1] == ["pct"]
    return TestPlan(int(seed), tuple(sorted(map(_read, parts[pct:]))), pct)


def _read(text: str) -> Fault:
    found = _FAULT.fullmatch(text)
    if found is None:
        raise ValueError(f"need KIND@BEGIN+DURATION:HOSTS=AMOUNT, times in ms, got {text!r}")
    if found["kind"] not in KINDS:
        raise ValueError(no_such("fault", found["kind"], KINDS))
    targets = tuple(found["targets"].split("/")) if found["targets"] else ()
    duration, amount = int(found["duration"] or 0), int(found["amount"] or 0)
    return Fault(int(found["at"]), found["kind"], duration, targets, amount)
