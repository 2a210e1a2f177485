"""The rules for responses to clients. ``rules`` describes strict runs.

The lab executes the committed log on a store of its own, so it knows the result of every write. The
linearizability checker verifies the values of gets.

A ``node`` is one run of a student's server, from its start until it crashes. A step is one call of a handler,
and the steps are numbered across all servers.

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
        self._invariants = invariants  # knows the committed log
        self._read_index = read_index  # gets must use ReadIndex instead of the log
        self._store: dict[str, str] = {}  # the result of executing the committed log
        self._results: dict[Request, str] = {}  # of the first execution of each committed request
        self._appended: set[tuple[Incarnation, int, Request]] = set()  # (leader, index, request)
        self._reads: dict[tuple[Incarnation, Request], _Read] = {}  # by server and get

    def appended(self, node: Incarnation, index: int, request: Request) -> None:
        """Check and record a request that a leader has appended."""
        if self._read_index and request.operation == "get":
            raise RuleViolation("read in log", f"leader n{node.me} appends a get at index {index}")
        self._appended.add((node, index, request))

    def committed(self, request: Request) -> None:
        """Execute the next request in the committed log, unless it is a duplicate.

        The result of every operation, including a write, is the key's value afterward.
        """
        # A retry can be committed again, but only the first execution counts.
        if request in self._results:
            return
        if request.operation == "put":
            value = request.value
        else:  # an append, or a get, whose value is ""
            value = self._store.get(request.key, "") + request.value
        self._store[request.key] = value
        self._results[request] = value

    def reading(self, node: Incarnation, request: Request, step: int) -> None:
        """Record the moment at which a get arrives at a leader, just before its ``on_read`` handles it.

        ``_check_read`` later compares the response with this record. ``step`` is the step that will handle
        the get.
        """
        read = _Read(
            step=step,
            term=node.state.current_term,
            committed=len(self._invariants.committed),  # the highest index that any server has committed
            configuration=len(node.configurations) - 1,  # the position of its current members in that list
        )
        self._reads.setdefault((node, request), read)  # a retry keeps the moment of the first attempt

    def responding(self, node: Incarnation, request: Request, result: str) -> None:
        """Detect a server that responds to a request with the result of another entry at the same index.

        This happens if a leader remembers its pending requests only by their indexes, and another leader
        overwrites them. Runs that are not strict check it too, because the damage would be misleading: it
        looks like a stale read or a lost write.
        """
        index = node.applied
        # The mistake is possible only in ``on_apply``, the handler that applies the entry at ``index``, and
        # only if this server had appended the request at that index while it was the leader.
        if node.handler != "on_apply" or (node, index, request) not in self._appended:
            return
        was_replaced = node.in_memory.command_at(index) != request
        # The response is still right if a retry of the request was committed with this result.
        if was_replaced and self._results.get(request) != result:
            text = f"{_responds(node, request)} when it applies entry {index}. It had appended the request"
            raise RuleViolation("response by index", f"{text} there, but another leader has replaced it")

    def responded(self, node: Incarnation, request: Request, result: str) -> None:
        """Check a response to a pending call, at the end of its step."""
        is_get = request.operation == "get"
        # A get with ReadIndex never enters the log, so it has its own conditions.
        if is_get and self._read_index:
            read = self._reads.get((node, request))
            # Only the leader that received the get has a record of its arrival. If it lets another server
            # respond in its place, the conditions cannot be checked.
            if read is not None:
                _check_read(node, request, read)
        elif request not in self._results:
            raise RuleViolation("early response", f"{_responds(node, request)}, which is not committed")
        elif not is_get and result != self._results[request]:
            # The value of a get is left to the linearizability checker.
            text = f'{_responds(node, request)} with "{result}", but its first execution in the committed log'
            raise RuleViolation("wrong result", f'{text} returns "{self._results[request]}"')


def _check_read(node: Incarnation, request: Request, read: _Read) -> None:
    """Check the three conditions of ReadIndex for a server that has responded to a get.

    A majority has confirmed its leadership since the get arrived, it has committed an entry of its term, and
    it has applied every entry that was committed when the get arrived.

    Args:
        read: The server's term, and the highest index committed on any server, when the get arrived.
    """
    _check_leadership_confirmed(node, request, read)
    response = _responds(node, request)
    if node.state.log.term_at(node.state.commit_index) < read.term:
        raise RuleViolation("read index", f"{response} before it has committed an entry of term {read.term}")
    if node.applied < read.committed:
        raise RuleViolation(
            "read index",
            f"{response} with last_applied {node.applied}, but entry {read.committed} was committed "
            "when the get arrived",
        )


def _check_leadership_confirmed(node: Incarnation, request: Request, read: _Read) -> None:
    """Check that a majority has replied to messages that the server sent after a get had arrived."""
    confirmed_by = [node.me]
    # ``confirmed_step`` is the step in which the server sent the newest message that the peer is known to
    # have received. ``read.step`` is the step in which the get arrived. The list is indexed by server ID.
    for peer, confirmed_step in enumerate(node.confirmed_steps):
        if confirmed_step >= read.step:
            confirmed_by.append(peer)
    # ``configurations`` lists every set of members that the server has had, and ``read.configuration`` is the
    # position of the one at the get's arrival. A majority of that set or of any later one suffices.
    configurations = node.configurations[read.configuration :]
    if not any(is_majority(confirmed_by, members) for members in configurations):
        raise RuleViolation(
            "unconfirmed read",
            f"{_responds(node, request)}, but since the get arrived, its leadership was confirmed only by "
            f"{names(confirmed_by)}; the members are {names(node.members)}",
        )


def _responds(node: Incarnation, request: Request) -> str:
    """Return the beginning of a violation's text about a response."""
    return f"n{node.me} responds to client {request.client}'s {describe_request(request)}"
