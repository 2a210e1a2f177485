"""Two releases of the state machine in the samples ``names-*``."""

from dataclasses import dataclass
from decimal import Decimal

import tercet


@dataclass
class OldFlag:
    is_on: bool


@dataclass
class Flag:
    is_on: bool
    users: str = ""


class TooExpensive(tercet.Rejected):
    price: Decimal


class OldFlags(tercet.StateMachine, name="flags"):
    flags: tercet.Table[str, OldFlag]

    @tercet.command
    def put(self, key: str, flag: OldFlag) -> None:
        self.flags[key] = flag

    @tercet.command
    def later(self, key: str, flag: OldFlag, delay: float) -> None:
        self.set_timer(key, delay, self.put, key, flag)

    @tercet.command
    def quote(self) -> str:
        return "abcd"


class Flags(tercet.StateMachine):
    flags: tercet.Table[str, Flag]
    chores: tercet.JobTable[str, float] = tercet.job_options(periodic={"purge": "0 3 1 1 *"})

    @tercet.command(formerly={"name": "key"})
    def put(self, name: str, flag: Flag) -> None:
        self.flags[name] = flag

    @tercet.command
    def later(self, key: str, flag: Flag, delay: float) -> None:
        self.set_timer(key, delay, self.put, key, flag)

    @tercet.command
    def quote(self) -> bytes:
        error = TooExpensive()
        error.price = Decimal("1.10")
        raise error

    @tercet.query
    def get(self, name: str) -> Flag:
        return self.flags[name]
