"""Calls of state machines that travel in company: what waits on one connection anyway goes as one request.

A call that is alone leaves at once. While its request is under way others gather, and leave together when
it has been answered, or after ``WAIT_SECONDS``; whoever was answered and calls again at once is among them.
So the more callers there are, the less each call costs: one request, one entry of the log, one answer.

Nobody notices but by the clock. Each call has a result or an error of its own, and whoever stops waiting
leaves the others alone. A request that is refused as a whole has done nothing: what may be wrong with one of
its calls is found out by making each by itself. When its outcome is unknown, so is that of each.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

import trio
from google.protobuf.message import DecodeError

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError
from tercet.core.rpc_errors import Status as Code
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.node.wakeup import WaitList
from tercet.net.world import Clock

from .errors import rpc_error
from .retry import too_late

__all__ = ["CALL", "CALL_MANY", "CallBatcher"]

CALL: Final = "/tercetpb.Machines/Call"
CALL_MANY: Final = "/tercetpb.Machines/CallMany"

#: Calls in one request, and their letters with those expected of the answers; a larger call goes by itself.
CALLS_MAX: Final = 256
BYTES_MAX: Final = 64 << 10
#: Expected of an answer before there was one. Every member makes all answers to a request at once.
ANSWER_BYTES: Final = 4 << 10
#: How long calls wait for the request before theirs.
WAIT_SECONDS: Final = 0.005
#: How long nobody tries again after a member has said that it takes no calls in company.
REST_SECONDS: Final = 5.0

#: Refusals that may be about one call only.
_ABOUT_ONE: Final = (
    Code.INVALID_ARGUMENT, Code.NOT_FOUND, Code.PERMISSION_DENIED, Code.FAILED_PRECONDITION,
    Code.UNIMPLEMENTED,
)  # fmt: skip

Metadata = tuple[tuple[str, str], ...]


class _Call(Protocol):
    """The part of ``connection.Call`` that is used here."""

    messages: deque[bytes]
    error: TercetError | None
    on_end: Callable[[], None] | None

    def send(self, message: bytes, *, end: bool = False) -> None: ...
    def cancel(self) -> None: ...


class _Connection(Protocol):
    """The part of ``connection.GrpcConnection`` that is used here."""

    def start(self, path: str, metadata: Metadata = ()) -> _Call: ...
    async def unary(self, path: str, message: bytes, metadata: Metadata = ()) -> bytes: ...


class _Party:
    """The calls of one request. All are under way at once, so those of one command may go together."""

    def __init__(self, until: float) -> None:
        #: By machine and method, and then by place: the arguments.
        self.calls: dict[tuple[str, str], dict[int, str]] = {}
        self.places = self.size = self.answer_bytes = 0
        self.until = until  # monotonic seconds; then it is too late for all
        self.metadata: Metadata = ()
        #: Woken when it has ended, or when who looked at its time for all has left.
        self.callers = WaitList()
        self.is_timed = True
        self.has_ended = False
        self.error: TercetError | None = None
        self.results: dict[int, str | rpc.Refusal] = {}  # by place
        self._request: _Call | None = None

    def join(self, command: tuple[str, str], arguments: str, metadata: Metadata) -> int:
        """Take a call; its place."""
        self.places = place = self.places + 1
        self.calls.setdefault(command, {})[place] = arguments
        self.size += len(arguments)
        self.metadata = metadata  # all are one user's, and the last token is the newest
        return place

    def leave(self, command: tuple[str, str], place: int) -> None:
        """Its caller does not wait any more; before the request has left, it goes without the call."""
        calls = self.calls[command]
        del calls[place]
        if not calls:
            del self.calls[command]
        if not self.calls and self._request is not None:
            self._request.cancel()

    def send(self, connection: _Connection) -> None:
        """Make the request, if anybody waits for it."""
        calls = [(command, dict(arguments)) for command, arguments in self.calls.items()]
        if not calls:
            self.end(None)
            return
        (machine, method), first = calls[0]
        is_one = len(calls) == len(first) == 1
        try:
            self._request = request = connection.start(CALL if is_one else CALL_MANY, self.metadata)
        except TercetError as error:
            self.end(error)
            return
        request.on_end = partial(self._take, request, [list(arguments) for _, arguments in calls])
        message: rpc.CallRequest | rpc.CallManyRequest
        if is_one:
            (arguments,) = first.values()
            message = rpc.CallRequest(machine=machine, method=method, arguments=arguments)
        else:
            message = rpc.CallManyRequest()
            for (machine, method), several in calls:
                message.calls.add(machine=machine, method=method, arguments=several.values())
        request.send(message.SerializeToString(), end=True)

    def _take(self, request: _Call, places: list[list[int]]) -> None:
        """Take what the request has ended with. Raises nothing: the connection's other calls rely on it."""
        self._request = request.on_end = None  # nobody should have to look for this circle
        error = request.error
        if error is None:
            count = sum(map(len, places))
            try:
                (message,) = request.messages
                self.answer_bytes = len(message) // count
                if count == 1:
                    self.results[places[0][0]] = rpc.CallResponse.FromString(message).result
                else:
                    self._read(rpc.CallManyResponse.FromString(message), places)
            except (DecodeError, ValueError, IndexError):
                error = rpc_error(Code.INTERNAL, f"need one message with answers to {count} calls")
        self.end(error)

    def _read(self, response: rpc.CallManyResponse, places: list[list[int]]) -> None:
        for answers, those in zip(response.answers, places, strict=True):
            self.results.update(zip(those, answers.results, strict=True))
            for refusal in answers.refusals:
                self.results[those[refusal.place]] = refusal

    def end(self, error: TercetError | None) -> None:
        """Everybody is answered, with what is in ``answers`` or with this error."""
        if not self.has_ended:
            self.has_ended = True
            self.error = error
            self.callers.wake()

    async def wait(self, clock: Clock) -> None:
        """Wait until it has ended, and end it when its time is over."""
        if self.has_ended:  # at once
            await trio.lowlevel.checkpoint()
        with clock.timeout(self.until - clock.monotonic()) as scope:
            while not self.has_ended:
                await self.callers.sleep()
        if scope.cancelled_caught:
            self.end(too_late(CALL))
            if self._request is not None:
                self._request.cancel()

    def hand_over(self) -> None:
        """Who looked at the time for all has left: from now on everybody does."""
        if not self.has_ended:
            self.is_timed = False
            self.callers.wake()


class CallBatcher:
    """The calls of one connection."""

    def __init__(self, connection: _Connection, clock: Clock) -> None:
        self._connection = connection
        self._clock = clock
        self._gathering: _Party | None = None
        self._last: _Party | None = None  # that has left
        self._answer_bytes = ANSWER_BYTES  # of a call, in the last request that was answered
        self._apart_until = 0.0

    async def call(
        self, command: tuple[str, str], arguments: str, metadata: Metadata, timeout: float
    ) -> str | None:
        """Call a command.

        Args:
            command: The names of its machine and itself.
            arguments: As in a ``CallRequest``.
            metadata: With the token of the client's user.
            timeout: In seconds.

        Returns:
            The JSON of its result. None: nothing has happened; make the call by itself.

        Raises:
            RpcError, ConnectionLost, NotProcessed, RequestTimedOut: as for a call by itself.
        """
        if len(arguments) > BYTES_MAX or (self._apart_until and self._clock.monotonic() < self._apart_until):
            return None
        party = self._gathering
        is_first = party is None
        if party is None:
            party = self._gathering = _Party(self._clock.monotonic() + timeout)
        place = party.join(command, arguments, metadata)
        party.size += self._answer_bytes
        try:
            if is_first:
                await self._wait_for_others()
                self._send(party)
                await party.wait(self._clock)
            else:
                if party.places == CALLS_MAX or party.size > BYTES_MAX:
                    self._send(party)
                sleeps = party.is_timed and not party.has_ended
                if sleeps:
                    await party.callers.sleep()
                if not (sleeps and party.has_ended):
                    await party.wait(self._clock)
        finally:
            if not party.has_ended:
                party.leave(command, place)
            if is_first:
                self._send(party)  # the others rely on it, whatever became of this caller
                party.hand_over()
        if party.error is not None:
            self._judge(party, party.error)
            return None
        self._answer_bytes = party.answer_bytes
        result = party.results[place]
        if not isinstance(result, str):
            raise rpc_error(result.code, result.message)
        return result

    def _judge(self, party: _Party, error: TercetError) -> None:
        """Raise the error of a whole request, unless it may be about another call in it."""
        if not isinstance(error, RpcError):
            raise type(error)(*error.args)  # each caller has one of its own
        if party.places == 1 or error.code not in _ABOUT_ONE:
            raise rpc_error(error.code, error.message)
        if error.code == Code.UNIMPLEMENTED:
            self._apart_until = self._clock.monotonic() + REST_SECONDS

    async def _wait_for_others(self) -> None:
        """Let those join who wait anyway."""
        last = self._last
        if last is None or (last.has_ended and last.places == 1):
            return  # a caller who is alone
        if not last.has_ended:
            with self._clock.timeout(WAIT_SECONDS):
                await last.callers.sleep()
        await trio.lowlevel.checkpoint()  # whoever was answered with it may call again

    def _send(self, party: _Party) -> None:
        if party is self._gathering:
            self._gathering = None
            self._last = party
            party.send(self._connection)
