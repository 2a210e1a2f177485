"""The circuits and the links of one event loop that calls or serves.

A driver passes in bytes with ``receive``, and calls ``tick`` every ``TICK_SECONDS``. After any step, it
carries out what ``take_requests`` returns, and then ``next_work`` until there is none. It reads and changes
no other state of the endpoint.

An endpoint opens and accepts circuits only on its newest link. An older one is *retired*: it carries its open
calls to their end. Calls to the endpoint itself use a link that ``flush`` feeds back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final, Literal, TypeAlias

from .callee import SILENT_CALLER, Callee, Task
from .caller import Call, Caller
from .circuit import TICK_SECONDS, Shared, Waitable
from .packets import (
    ACCEPT,
    CHECK,
    CHECKED,
    HANG_UP,
    HEADER,
    IDLE,
    LEAVE,
    OPEN,
    POLL,
    REDACT,
    RESET,
    RETIRE,
    TO_CALLEE,
    TO_CALLER,
    Accept,
    Cause,
    Close,
    Link,
    Open,
    ProtocolError,
    body_of,
    endpoint_id,
    packet,
)
from .shortcuts import SHORTCUT_CALLS, Shortcuts

_KINDS_FOR_CALLERS: Final = frozenset({TO_CALLER, RESET, RETIRE, ACCEPT})
_KINDS_FOR_CALLEES: Final = frozenset({TO_CALLEE, HANG_UP, REDACT})


@dataclass(frozen=True)
class RenewToken:
    """A member has not accepted the token."""


@dataclass(frozen=True)
class SendReport:
    """A member has asked for a ``Report``."""

    link: Link


@dataclass(frozen=True)
class OpenShortcut:
    """A link to this member would shorten a path. Pass it to ``Endpoint.add_shortcut``."""

    member: int


@dataclass(frozen=True)
class ReplaceLink:
    """The member of the newest link is stopping. Pass another link to ``Endpoint.add_link``."""

    link: Link


@dataclass(frozen=True)
class ConfirmMember:
    """The member of the newest link has responded to ``Endpoint.check_member``."""


Request: TypeAlias = RenewToken | SendReport | OpenShortcut | ReplaceLink | ConfirmMember
#: These ask for ``take_cancelled``, ``take_changed``, ``next_task`` and ``flush`` of an ``Endpoint``.
Work: TypeAlias = Literal["cancel", "wake", "start", "flush"]


class Endpoint:
    """Both ends of all circuits of one event loop.

    Args:
        secret: Unpredictable bytes, which determine the IDs of the endpoint and of its circuits.
        patience: See ``Caller.tick``.
        token: Returns the client's present token, or "".

    Attributes:
        link: The newest link, unless it has ended or is retired.
    """

    def __init__(self, secret: bytes, patience: float, token: Callable[[], str]) -> None:
        self.id = endpoint_id(secret)
        self.shared = Shared()
        self.link: Link | None = None
        self.shortcuts = Shortcuts()
        self._requests: dict[Request, None] = {}
        self._token = token
        self._secret = secret
        self._patience = patience
        self._circuit_numbers = count()
        self._links: list[Link] = []
        self._loopback = Link(self.shared.unsent)
        self._callers: dict[int, Caller] = {}  # by their IDs
        self._callees: dict[int, Callee] = {}
        self._newest_callers: dict[tuple[int, str], Caller] = {}  # by the other endpoint and the class

    # What the driver has to do.

    def take_requests(self) -> Sequence[Request]:
        """Return and forget the requests to the driver. Only ``receive`` and ``tick`` add any."""
        if not self._requests:
            return ()
        requests = list(self._requests)
        self._requests.clear()
        return requests

    def next_work(self) -> Work | None:
        """Return what the driver has to do next; None if there is nothing."""
        shared = self.shared
        if shared.cancelled:
            return "cancel"
        if shared.changed:
            return "wake"
        if shared.ready:
            return "start"
        return "flush" if shared.dirty or shared.unsent else None

    def take_cancelled(self) -> list[Task]:
        """Return and forget the tasks that the driver must cancel."""
        tasks = self.shared.cancelled
        self.shared.cancelled = []
        return tasks

    def take_changed(self) -> list[Waitable]:
        """Return and forget the calls and the tasks whose waiters the driver must wake."""
        changed = self.shared.changed
        self.shared.changed = []
        return changed

    # Calls and tasks.

    def caller(self, callee: int, service: str, now: float) -> Caller:
        """Return the circuit for a new call to a class in the endpoint ``callee``."""
        circuit = self._newest_callers.get((callee, service))
        if circuit is not None:
            if not circuit.is_retired and now <= circuit.fresh_until:
                return circuit
            circuit.retire()
        circuit_id = endpoint_id(b"%d/" % next(self._circuit_numbers) + self._secret)
        link = self._loopback if callee == self.id else self.shortcuts.link_to(callee) or self.link
        circuit = Caller(self.shared, link, circuit_id, service, callee, now)
        self._callers[circuit_id] = self._newest_callers[callee, service] = circuit
        self._send_open(circuit)
        return circuit

    def _send_open(self, circuit: Caller) -> None:
        if circuit.link is not None:
            circuit.link.send(packet(OPEN, circuit.id, Open(circuit.callee, circuit.service, self._token())))

    def unanswered_calls(self) -> Iterator[Call]:
        """Yield the calls that wait for a circuit to open. Their keys may have moved since."""
        for circuit in list(self._callers.values()):
            if not circuit.is_open:
                yield from list(circuit.queue)

    def next_task(self) -> Task | None:
        """Return the next task to start, or None. The callers take turns."""
        ready = self.shared.ready
        while ready:
            circuit: Callee = next(iter(ready))
            del ready[circuit]
            if task := circuit.take_task():
                return task
        return None

    @property
    def has_unsent_results(self) -> bool:
        """Whether results or items wait for a window."""
        return self.shared.unsent_bytes > 0

    def track_sent_results(self) -> Callable[[], bool]:
        """Return a test of whether a link may still buffer the results so far. Both are thread-safe."""
        callees = list(self._callees.values())  # the endpoint's loop may add or remove one
        sent = [(callee, callee.sent_bytes) for callee in callees]
        return lambda: any(callee.may_be_buffered(sent_bytes) for callee, sent_bytes in sent)

    # Links.

    def add_link(self) -> Link:
        """Return the state of a new link, which replaces the present one."""
        if self.link is not None:
            self.link.send(packet(LEAVE))
            self._retire_link(self.link)
        self.link = Link(self.shared.unsent)
        self._links.append(self.link)
        for circuit in self._callers.values():
            if circuit.link is None:
                circuit.link = self.link
                self._send_open(circuit)
        return self.link

    def check_member(self) -> None:
        """Ask the member of the newest link for a linearizable read."""
        if self.link is not None:
            self.link.send(packet(CHECK))

    def add_shortcut(self, member: int) -> Link:
        """Return the state of a link that an ``OpenShortcut`` has requested."""
        link = Link(self.shared.unsent)
        self._links.append(link)
        self.shortcuts.add(member, link)
        return link

    def _retire_link(self, link: Link) -> None:
        for circuit in self._callers.values():
            if circuit.link is link:
                circuit.retire()
        self.shortcuts.discard(link)
        if link is self.link:
            self.link = None

    def remove_link(self, link: Link, reason: str) -> None:
        """End the circuits on a link whose connection has ended. A repeat does nothing."""
        if link is self.link:
            self.link = None
        self.shortcuts.discard(link)
        if link in self._links:
            self._links.remove(link)
        for caller in [circuit for circuit in self._callers.values() if circuit.link is link]:
            self._close_caller(caller, reason)
        for callee in [circuit for circuit in self._callees.values() if circuit.link is link]:
            self._close_callee(callee, reason)

    def close(self, reason: str) -> None:
        """End all circuits."""
        for caller in list(self._callers.values()):
            self._close_caller(caller, reason)
        for callee in list(self._callees.values()):
            self._close_callee(callee, reason)

    def _close_caller(self, circuit: Caller, reason: str) -> None:
        self._forget_caller(circuit)
        circuit.close_locally(reason)
        if circuit.link is not None:
            circuit.link.send(packet(HANG_UP, circuit.id, Close()))

    def _forget_caller(self, circuit: Caller) -> None:
        del self._callers[circuit.id]
        if self._newest_callers.get((circuit.callee, circuit.service)) is circuit:
            del self._newest_callers[circuit.callee, circuit.service]

    def _close_callee(self, circuit: Callee, reason: str) -> None:
        assert circuit.link is not None
        del self._callees[circuit.id]
        circuit.close()
        circuit.link.send(packet(RESET, circuit.id, Close(Cause.LOST, reason, circuit.received_packets)))

    # Input and output.

    def receive(self, link: Link, data: bytes, now: float) -> None:
        """Handle bytes from a link. After a ``ProtocolError``, close its connection."""
        for received in link.split(data):
            _, kind, circuit_id = HEADER.unpack_from(received)
            if kind == RETIRE and circuit_id in self._callees:
                self._callees[circuit_id].is_retired = True
            elif kind in _KINDS_FOR_CALLERS:
                caller = self._callers.get(circuit_id)
                if caller is not None and caller.link is link:
                    self._to_caller(caller, kind, received, now)
            elif kind in _KINDS_FOR_CALLEES:
                callee = self._callees.get(circuit_id)
                if callee is not None and callee.link is link:
                    self._to_callee(callee, kind, received, now)
            elif kind == OPEN:
                self._accept(link, circuit_id, body_of(received, Open), now)
            elif kind == LEAVE:
                if link is self.link:
                    self._requests[ReplaceLink(link)] = None
                self._retire_link(link)
            elif kind == POLL:
                self._requests[SendReport(link)] = None
            elif kind == CHECKED and link is self.link:
                self._requests[ConfirmMember()] = None

    def _to_caller(self, circuit: Caller, kind: int, data: bytes, now: float) -> None:
        try:
            if kind == TO_CALLER:
                circuit.receive(data, now)
            elif kind == RETIRE:
                circuit.retire()
                if circuit.link is not None and circuit.has_only_idle_streams(now):
                    circuit.link.send(packet(IDLE, circuit.id))
            elif kind == ACCEPT:
                circuit.next_member = body_of(data, Accept).next_member
            else:
                close = self._read_close(data)
                if not circuit.is_open and self.shortcuts.abandon(circuit.callee, circuit.link):
                    # That member may not have applied a token or a permission. The own one decides.
                    close = Close(Cause.LOST, close.reason)
                self._forget_caller(circuit)
                circuit.close(close)
        except ProtocolError as problem:
            self._close_caller(circuit, f"its process has broken the protocol: {problem}")

    def _to_callee(self, circuit: Callee, kind: int, data: bytes, now: float) -> None:
        try:
            if kind == HANG_UP:
                self._read_close(data)
                del self._callees[circuit.id]
                circuit.close()
            elif kind == REDACT:
                circuit.may_read = False
            elif circuit.is_silent(now):
                self._close_callee(circuit, SILENT_CALLER)
            else:
                circuit.receive(data)
        except ProtocolError as problem:
            self._close_callee(circuit, f"its process has rejected a packet: {problem}")

    def _read_close(self, data: bytes) -> Close:
        close = body_of(data, Close)
        if close.cause is Cause.UNAUTHENTICATED:
            self._requests[RenewToken()] = None
        return close

    def _accept(self, link: Link, circuit_id: int, request: Open, now: float) -> None:
        if circuit_id not in self._callees and link in (self.link, self._loopback):
            link.send(packet(ACCEPT, circuit_id, Accept(request.service, self._token())))
            self._callees[circuit_id] = Callee(
                self.shared, link, circuit_id, request.service, now, may_read=request.may_read
            )

    def flush(self, now: float) -> list[tuple[Link, bytes]]:
        """Return the next bytes to write on each link, and deliver the packets to the endpoint itself.

        More may follow; see ``next_work``.
        """
        shared = self.shared
        dirty = shared.dirty
        shared.dirty = []
        for circuit in dirty:
            circuit.flush(now)
        writes = []
        while shared.unsent:
            link = shared.unsent.pop()
            if link is self._loopback:
                self.receive(link, link.take(), now)
            else:
                writes.append((link, link.take()))
        return writes

    def tick(self, now: float) -> list[Link]:
        """Send pings, and end what is silent or idle. Return the links whose connections must be closed."""
        self.shared.last_buffer = None
        for caller in list(self._callers.values()):
            if reason := caller.tick(now, self._patience):
                self._close_caller(caller, reason)
            elif caller.is_time_to_open_again(now):
                if self.shortcuts.abandon(caller.callee, caller.link):
                    self._close_caller(caller, "its process does not respond")
                else:
                    self._send_open(caller)
            elif self._wants_shortcut(caller):
                self._move_to_shortcut(caller)
        for callee in list(self._callees.values()):
            if reason := callee.tick(now):
                self._close_callee(callee, reason)
        used = {circuit.link for circuit in (*self._callers.values(), *self._callees.values())}
        needed = {self.link, *used, *self.shortcuts.tick(used)}
        ended = [link for link in self._links if link not in needed or not link.tick(TICK_SECONDS)]
        for link in ended:
            self.remove_link(link, "the member of this process was silent")
        return ended

    def _move_to_shortcut(self, circuit: Caller) -> None:
        if circuit.next_member not in self.shortcuts:
            self._requests[OpenShortcut(circuit.next_member)] = None
        elif self.shortcuts.adopt(circuit.callee, circuit.next_member):
            circuit.retire()

    @staticmethod
    def _wants_shortcut(circuit: Caller) -> bool:
        # A queued call may be past its deadline, and would then fail instead of moving.
        is_movable = not circuit.is_retired and not circuit.queue
        return is_movable and bool(circuit.next_member) and circuit.last_number >= SHORTCUT_CALLS
