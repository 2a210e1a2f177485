"""The state machine of the ``machine-client`` workload, and a client's outdated view of it."""

from __future__ import annotations

from dataclasses import dataclass

from tercet.core.errors import Rejected
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.rows.table import Table


@dataclass
class Story:
    """An event that knows its number."""

    number: int


@dataclass
class Comment:
    """An event that most subscribers skip."""

    number: int


@dataclass
class Receipt:
    """The result of a command: its method and token, and how often that token has been applied."""

    method: str
    token: int
    runs: int
    padding: str


class Refused(Rejected):
    """The declared error of a command. Its argument is the token."""


def is_story(number: int) -> bool:
    """Return whether the event with this number is a ``Story``; otherwise it is a ``Comment``."""
    # An arbitrary pattern, with runs of stories and with gaps of one and of two comments.
    return number % 7 in (1, 2, 3, 5)


class Journal(StateMachine):
    """Counts the runs of each call, and emits events."""

    runs: Table[int, int]
    events = (Story, Comment)

    @command
    def credit(self, token: int, padding: str = "") -> Receipt:
        """Count a run."""
        self.runs[token] = self.runs.get(token, 0) + 1
        return Receipt("credit", token, self.runs[token], padding)

    @command
    def debit(self, token: int, padding: str = "") -> Receipt:
        """Like ``credit``, so that a batch has several groups."""
        self.runs[token] = self.runs.get(token, 0) + 1
        return Receipt("debit", token, self.runs[token], padding)

    @command
    def refuse(self, token: int, padding: str = "") -> Receipt:
        """Raise a declared error."""
        raise Refused(token)

    @command
    def time(self) -> float:
        """Return the replicated time."""
        return self.now()

    @query
    def count(self, tokens: list[int]) -> list[int]:
        """Return the number of runs of each token."""
        return [self.runs.get(token, 0) for token in tokens]

    @command
    def post(self, last: int) -> int:
        """Emit the events up to the number ``last``, and return the number of the last event."""
        for number in range(self.last_event() + 1, last + 1):
            self.emit(Story(number) if is_story(number) else Comment(number))
        return self.last_event()


class MissingJournal(StateMachine):
    """A state machine that no member runs."""

    @command
    def credit(self, token: int, padding: str = "") -> Receipt:
        """Make the cluster reject the whole batch."""
        raise NotImplementedError


class OutdatedJournal(StateMachine, name="journal"):
    """Another release, which no member runs. It has a removed method."""

    @command
    def removed(self, token: int, padding: str = "") -> Receipt:
        """Fail, while the other calls of the batch succeed."""
        raise NotImplementedError
