"""The rules for responses to clients. ``rules`` describes strict runs.

The lab executes the committed log on a store of its own, so it knows the result of every write. The
linearizability checker verifies the values of gets.

Source: sections 6.3 and 6.4 of Ongaro's thesis.
"""

from __future__ import annotations

from typing import NamedTuple

from tercet.sim.checkers.invariants import Invariants, RuleViolation

from .adapter import Incarnation, is_majority, names
from .clients import describe_request
from .server import Request

__all__ = ["ClientRules"]


class _Read(NamedTuple):
    """The moment when a server first received a get."""

    step: int
    term: int
    committed: int  # the highest index that was committed on any server
    configuration: int  # the position of the server's configuration in its ``configurations``


class ClientRules:
    """Checks the responses of one run. The checks raise ``RuleViolation`` at the first broken rule."""

    def __init__(self, invariants: Invariants, *, read_index: bool) -> None:
        self._invariants, self._read_index = invariants, read_index
        self._store: dict[str, str] = {}
        self._results: dict[Request, str] = {}  # of the first execution
        self._appended: set[tuple[Incarnation, int, Request]] = set()  # with the leader and the index
        self._reads: dict[tuple[Incarnation, Request], _Read] = {}

    def appended(self, node: Incarnation, index: int, request: Request) -> None:
        """Check and record a request that a leader has appended."""
        if self._read_index and request.operation == "get":
            raise RuleViolation("read in log", f"leader n{node.me} appends a get at index {index}")
        self._appended.add((node, index, request))

    def committed(self, request: Request) -> None:
        """Execute the next request in the committed log, unless it is a duplicate."""
        if request not in self._results:
            kept = "" if request.operation == "put" else self._store.get(request.key, "")
            self._results[request] = self._store[request.key] = kept + request.value

    def reading(self, node: Incarnation, request: Request, step: int) -> None:
        """Record that ``on_read`` is about to run."""
        committed = len(self._invariants.committed)
        read = _Read(step, node.state.current_term, committed, len(node.configurations) - 1)
        self._reads.setdefault((node, request), read)

    def responding(self, node: Incarnation, request: Request, result: str) -> None:
        """Check that a response does not belong to the entry that has replaced its request.

        Every run makes this check, because the damage would look like a stale read or a lost write.
        """
        index = node.applied
        if node.handler != "on_apply" or (node, index, request) not in self._appended:
            return
        command = node.seen.log[index - node.seen.snapshot.last_index - 1].command
        if command != request and self._results.get(request) != result:
            text = f"{_responds(node, request)} when it applies entry {index}. It had appended the request"
            raise RuleViolation("response by index", f"{text} there, but another leader has replaced it")

    def responded(self, node: Incarnation, request: Request, result: str) -> None:
        """Check a response to a pending call, at the end of its step."""
        is_get = request.operation == "get"
        if is_get and self._read_index:
            if read := self._reads.get((node, request)):  # a leader may let another server respond
                _check_read(node, request, read)
        elif request not in self._results:
            raise RuleViolation("early response", f"{_responds(node, request)}, which is not committed")
        elif not is_get and result != self._results[request]:
            text = f'{_responds(node, request)} with "{result}", but its first execution in the committed log'
            raise RuleViolation("wrong result", f'{text} returns "{self._results[request]}"')


def _check_read(node: Incarnation, request: Request, read: _Read) -> None:
    text, state = _responds(node, request), node.state
    heard = [node.me, *(peer for peer, step in enumerate(node.echoes) if step >= read.step)]
    # The configuration may have changed between the round of heartbeats and the response.
    if not any(is_majority(heard, members) for members in node.configurations[read.configuration :]):
        text += f", but since the get arrived, its leadership was confirmed only by {names(heard)}"
        raise RuleViolation("unconfirmed read", f"{text}; the members are {names(node.members)}")
    if state.log.term_at(state.commit_index) < read.term:
        raise RuleViolation("read index", f"{text} before it has committed an entry of term {read.term}")
    if node.applied < read.committed:
        text += f" with last_applied {node.applied}, but entry {read.committed} was committed"
        raise RuleViolation("read index", f"{text} when the get arrived")


def _responds(node: Incarnation, request: Request) -> str:
    return f"n{node.me} responds to client {request.client}'s {describe_request(request)}"
