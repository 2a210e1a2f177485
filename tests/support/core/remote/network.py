"""Real endpoints and routers, with byte queues as their links and a clock that the test advances.

``Process`` drives an endpoint as ``net.client.remote`` does. It learns of a change only from the methods
for a driver, so a missing notification stalls a call. It checks each value and each start of a method.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import combinations
from math import inf
from typing import Final

from tercet.core.remote.callee import Task
from tercet.core.remote.caller import Call
from tercet.core.remote.circuit import TICK_SECONDS
from tercet.core.remote.endpoint import Endpoint, OpenShortcut, RenewToken
from tercet.core.remote.frames import VALUE_BYTES_MAX, Outcome
from tercet.core.remote.packets import PING_SECONDS, Link, endpoint_id
from tercet.core.remote.router import Port, Router

from .users import Users

SERVICE: Final = "Room"
#: The number of the instance in each process. A call to any other ends as ``ABSENT``.
INSTANCE: Final = 1
#: The client's timeout.
TIMEOUT_SECONDS: Final = 10.0
NOT_STARTED: Final = frozenset(
    {Outcome.ABSENT, Outcome.BUSY, Outcome.NOT_SENT, Outcome.DENIED, Outcome.UNAUTHENTICATED}
)

_NOISE: Final = random.Random(0).randbytes(VALUE_BYTES_MAX + 1000)
_LABEL_BYTES: Final = 4


def value_of(label: int, size: int) -> bytes:
    """Return a value that begins with its label, and in which no two parts are equal."""
    start = label % 1000
    return label.to_bytes(_LABEL_BYTES) + _NOISE[start : start + max(size - _LABEL_BYTES, 0)]


@dataclass(eq=False)
class Attempt:
    """One call, as an observer of both processes sees it."""

    label: int
    caller: Process
    callee: Process
    call: Call
    argument_bytes: int
    result_bytes: int  # or those of each item
    items: int | None  # None: it is no stream
    waits: bool  # its method returns only in ``Process.finish``
    is_shielded: bool  # a cancelled method ends only in ``Process.finish``
    is_reading: bool
    outcome: Outcome | None = None  # once the caller was woken
    task: Task | None = None  # once the method has started
    task_outcome: Outcome | None = None
    has_waited: bool = False  # it was running when ``Process.finish`` was called
    is_cancelled: bool = False  # by its caller
    is_task_cancelled: bool = False
    produced: int = 0
    consumed: int = 0

    @property
    def is_running(self) -> bool:
        return self.task is not None and self.task_outcome is None


@dataclass(eq=False)
class Socket:
    """One end of a connection."""

    node: Node
    link: Link
    other: Socket = field(init=False)
    unread: bytearray = field(default_factory=bytearray)
    is_closed: bool = False
    is_stalled: bool = False  # nothing arrives here, not even the end of the connection
    bytes_per_second: float = inf  # toward this end
    read_in_tick: int = 0


class Node:
    """A member or a process."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.sockets: dict[Link, Socket] = {}
        self.is_frozen = False

    def receive(self, link: Link, data: bytes) -> None:
        raise NotImplementedError

    def flush(self) -> None:
        raise NotImplementedError

    def tick(self) -> None:
        raise NotImplementedError

    def close(self, link: Link) -> None:
        """Close a connection. What was written still arrives."""
        self.sockets.pop(link).is_closed = True

    def write(self, link: Link, data: bytes) -> None:
        if socket := self.sockets.get(link):
            socket.other.unread += data


class Member(Node):
    """Drives a router."""

    def __init__(self, network: Network, member_id: int) -> None:
        super().__init__(network)
        self.id = member_id
        self.users = network.users  # as this member has applied them
        self.router = self._new_router()
        self._seconds = 0.0

    def _new_router(self) -> Router:
        return Router(lambda: self.users.store, self.network.users.identify)

    def receive(self, link: Link, data: bytes) -> None:
        assert isinstance(link, Port)
        self.router.receive(link, data)
        self.flush()

    def flush(self) -> None:
        while self.router.unsent:
            port = self.router.unsent.pop()
            self.write(port, port.take())

    def tick(self) -> None:
        self._seconds += TICK_SECONDS
        if self._seconds >= PING_SECONDS:
            self._seconds = 0.0
            for port in self.router.tick():
                self.close(port)
            self.flush()

    def close(self, link: Link) -> None:
        assert isinstance(link, Port)
        super().close(link)
        self.router.remove(link)
        self.flush()

    def stop(self) -> None:
        self.router.stop()
        self.flush()

    def restart(self) -> None:
        """Lose all state. The other ends see their connections end."""
        for link in list(self.sockets):
            super().close(link)
        self.router = self._new_router()


class Process(Node):
    """Drives an endpoint, and runs the methods.

    Attributes:
        user: Also its token.
        opens_shortcuts: Otherwise, it can reach only the member to which it is attached.
        needs_token: The endpoint has asked for a new one.
        on_write, on_read: Observe the bytes of a link.
    """

    def __init__(self, network: Network, user: str) -> None:
        super().__init__(network)
        self.user = user
        self.endpoint = Endpoint(user.encode(), TIMEOUT_SECONDS, lambda: self.user)
        self.opens_shortcuts = False
        self.needs_token = False
        self._without_room: set[Task] = set()  # those that wait for their start
        self.ticked_at = network.now
        self.on_write: Callable[[Link, bytes], None] = lambda link, data: None
        self.on_read: Callable[[Link, bytes], None] = lambda link, data: None

    def attach(self, member: Member) -> Socket:
        """Move to a new link, and return this end of it."""
        port = member.router.add_endpoint(self.endpoint.id, "")
        socket = _connect(self, self.endpoint.add_link(), member, port)
        self.flush()
        return socket

    def receive(self, link: Link, data: bytes) -> None:
        self.on_read(link, data)
        self.endpoint.receive(link, data, self.network.now)
        self._carry_out_requests()
        self.flush()

    def tick(self) -> None:
        self.ticked_at = self.network.now
        for link in self.endpoint.tick(self.network.now):
            self.close(link)
        self._carry_out_requests()
        self.flush()

    def _carry_out_requests(self) -> None:
        for request in self.endpoint.take_requests():
            if isinstance(request, RenewToken):
                self.needs_token = True
            elif isinstance(request, OpenShortcut):
                self._open_shortcut(self.network.members[request.member - 1])

    def _open_shortcut(self, member: Member) -> None:
        if self.opens_shortcuts and not (member.is_frozen or member.router.is_stopping):
            port = member.router.add_endpoint(endpoint_id(b"shortcut of " + self.user.encode()), "")
            _connect(self, self.endpoint.add_shortcut(member.id), member, port)

    def close(self, link: Link) -> None:
        super().close(link)
        self.endpoint.remove_link(link, "its link has ended")
        self.flush()

    def flush(self) -> None:
        """Carry out all effects."""
        endpoint = self.endpoint
        while endpoint.next_work():
            for cancelled_task in endpoint.take_cancelled():
                self.cancel_task(cancelled_task)
            for changed in endpoint.take_changed():
                if isinstance(changed, Call) and changed.route is not None:
                    self._on_call_changed(changed.route)
                elif changed in self._without_room:
                    self.start_task(changed)
                elif isinstance(changed, Task) and changed.runner is not None:
                    self._run(changed.runner)
            while task := self.endpoint.next_task():
                self.start_task(task)
            for link, data in self.endpoint.flush(self.network.now):
                self.on_write(link, data)
                self.write(link, data)

    # As a caller. Like ``finish``, these leave their frames for the next ``flush``.

    def call(
        self,
        callee: Process,
        *,
        argument_bytes: int = 10,
        result_bytes: int = 10,
        items: int | None = None,
        waits: bool = False,
        is_shielded: bool = False,
        is_reading: bool = True,
        instance: int = INSTANCE,
        service: str = SERVICE,
    ) -> Attempt:
        """Start a call. See ``Attempt`` for the arguments."""
        now = self.network.now
        label = len(self.network.attempts)
        circuit = self.endpoint.caller(callee.endpoint.id, service, now)
        arguments = value_of(label, argument_bytes)
        call = circuit.start(instance, _signature(items), arguments, now + TIMEOUT_SECONDS)
        call.route = attempt = Attempt(
            label, self, callee, call, argument_bytes, result_bytes, items, waits, is_shielded, is_reading
        )
        self.network.attempts.append(attempt)
        return attempt

    def cancel(self, attempt: Attempt) -> None:
        attempt.is_cancelled = True
        attempt.call.circuit.cancel(attempt.call, self.network.now)

    def read(self, attempt: Attempt, batches: float = inf) -> None:
        """Consume the items that have arrived, and check that they are the next ones."""
        call = attempt.call
        while call.has_started and call.batches and batches > 0:
            batches -= 1
            batch = call.batches.popleft()
            numbers = range(attempt.consumed, attempt.consumed + batch.count)
            is_intact = batch.value == b"".join(value_of(number, attempt.result_bytes) for number in numbers)
            assert is_intact, "the items differ from the next ones of the generator"
            attempt.consumed += batch.count
            call.circuit.consume(call, batch)

    def _on_call_changed(self, attempt: Attempt) -> None:
        call = attempt.call
        if attempt.is_reading:
            self.read(attempt)
        attempt.outcome = call.outcome
        if call.outcome in NOT_STARTED:
            assert attempt.task is None, f"a call that has started has ended as {call.outcome!r}"
        elif call.outcome is Outcome.INTERRUPTED and attempt.is_cancelled:
            assert attempt.task_outcome is not None, "a cancelled call has ended before its task"
            if attempt.task_outcome is Outcome.RETURNED:
                self.network.reached.add("the result of a cancelled call was dropped")
        elif call.outcome not in (None, Outcome.LOST):
            assert call.outcome is attempt.task_outcome, "a call has ended before its task, or differently"
        if call.outcome is Outcome.RETURNED and attempt.items is None:
            is_intact = call.value == value_of(attempt.label, attempt.result_bytes)
            assert is_intact, f"the result has {len(call.value)} bytes, and differs from that of the method"
        elif call.outcome is Outcome.RETURNED:
            assert attempt.consumed + sum(batch.count for batch in call.batches) == attempt.items

    # As a callee.

    def finish(self, attempt: Attempt) -> None:
        """Let a method return once it has produced its items, or end if it was cancelled."""
        attempt.has_waited |= attempt.is_running
        attempt.waits = attempt.is_shielded = False
        self._run(attempt)

    def start_task(self, task: Task) -> None:
        """Check a call that has arrived, and begin its method once there is room."""
        if not (task.is_cancelled or task.circuit.ask_for_room(task)):
            self._without_room.add(task)
            self.network.reached.add("a call waited for room")
            return
        self._without_room.discard(task)
        if task.instance != INSTANCE or not task.circuit.may_start(task, self.network.now):
            task.circuit.end(task, Outcome.ABSENT)
            return
        attempt = self.network.attempts[int.from_bytes(task.arguments[:_LABEL_BYTES])]
        is_intact = task.arguments == value_of(attempt.label, attempt.argument_bytes)
        assert is_intact, "the arguments differ from those of the caller"
        assert (attempt.callee, task.signature) == (self, _signature(attempt.items))
        assert attempt.task is None, "a call has started twice"
        assert attempt.call.outcome not in NOT_STARTED, f"a call has started after {attempt.call.outcome!r}"
        task.circuit.begin(task)
        attempt.task = task
        task.runner = attempt
        if attempt.items is not None:
            task.circuit.begin_stream(task)
        self._run(attempt)

    def cancel_task(self, task: Task) -> None:
        if task in self._without_room:
            self.start_task(task)
        elif task.runner is not None:
            task.runner.is_task_cancelled = True
            self._run(task.runner)

    def _run(self, attempt: Attempt) -> None:
        """Run a method until it has to wait."""
        task = attempt.task
        if task is None or not attempt.is_running:
            return
        if attempt.is_task_cancelled:
            task.circuit.leave_line(task)
            if not attempt.is_shielded:
                attempt.task_outcome = Outcome.INTERRUPTED
                task.circuit.end(task, Outcome.INTERRUPTED)
            return
        items = attempt.items or 0
        while attempt.produced < items and task.credit > 0 and task.circuit.ask_for_room(task):
            task.circuit.put(task, value_of(attempt.produced, attempt.result_bytes))
            attempt.produced += 1
        if attempt.produced == items and not attempt.waits:
            attempt.task_outcome = Outcome.RETURNED
            result = value_of(attempt.label, attempt.result_bytes) if attempt.items is None else b""
            task.circuit.end(task, Outcome.RETURNED, result)


def _signature(items: int | None) -> bytes:
    return b"call" if items is None else b"stream"


def _connect(node: Node, link: Link, other_node: Node, other_link: Link) -> Socket:
    socket = node.sockets[link] = Socket(node, link)
    other = other_node.sockets[other_link] = Socket(other_node, other_link)
    socket.other = other
    other.other = socket
    return socket


class Network:
    """Linked members, and processes that are attached to them in turn. Each user may call and serve."""

    def __init__(
        self, *, members: int = 2, processes: int = 2, process_type: type[Process] = Process
    ) -> None:
        self.now = 0.0
        self.attempts: list[Attempt] = []  # by their labels
        self.reached: set[str] = set()  # the rare situations so far
        names = [f"p{number}" for number in range(processes)]
        self.users = Users(SERVICE, *names)
        self.members = [Member(self, member_id) for member_id in range(1, members + 1)]
        self.processes = [process_type(self, name) for name in names]
        self.nodes: list[Node] = [*self.members, *self.processes]
        for member, other in combinations(self.members, 2):
            self.link(member, other)
        for number, process in enumerate(self.processes):
            process.attach(self.members[number % members])

    def link(self, member: Member, other: Member) -> None:
        """Add a link between two members."""
        _connect(member, member.router.add_member(other.id), other, other.router.add_member(member.id))
        member.flush()
        other.flush()

    def sockets(self) -> list[Socket]:
        """Return the open sockets."""
        return [socket for node in self.nodes for socket in node.sockets.values()]

    def stall(self, node: Node, other: Node, *, is_stalled: bool = True) -> None:
        """Hold back all bytes on the present connections between two nodes."""
        for socket in self.sockets():
            if {socket.node, socket.other.node} == {node, other}:
                socket.is_stalled = is_stalled

    def deliver(self, socket: Socket, size: float = inf) -> bool:
        """Let a node read up to ``size`` bytes, or the end of the connection. Return whether it has."""
        if socket.is_closed or socket.is_stalled or socket.node.is_frozen:
            return False
        if not socket.unread:
            if socket.other.is_closed:
                socket.node.close(socket.link)
            return socket.is_closed
        allowed = socket.bytes_per_second * TICK_SECONDS - socket.read_in_tick
        data = bytes(socket.unread[: int(min(size, allowed, len(socket.unread)))])
        if data:
            del socket.unread[: len(data)]
            socket.read_in_tick += len(data)
            socket.node.receive(socket.link, data)
        return bool(data)

    def step(self) -> bool:
        """Let each node flush, and read each socket once. Return whether anything was read."""
        for node in self.nodes:
            if not node.is_frozen:
                node.flush()
        return sum(self.deliver(socket) for socket in self.sockets()) > 0

    def settle(self) -> None:
        """Deliver all that can arrive without a tick."""
        for _ in range(10_000):
            if not self.step():
                return
        raise AssertionError("the nodes exchange packets without end")

    def tick(self) -> None:
        """Let ``TICK_SECONDS`` pass, and deliver nothing."""
        self.now += TICK_SECONDS
        for socket in self.sockets():
            socket.read_in_tick = 0
        for node in self.nodes:
            if not node.is_frozen:
                node.tick()

    def run(self, seconds: float) -> None:
        """Let time pass, and deliver all bytes after each tick."""
        self.settle()
        for _ in range(round(seconds / TICK_SECONDS)):
            self.tick()
            self.settle()

    def wait(self, attempt: Attempt, seconds: float = 0.0) -> Outcome | None:
        """Return the outcome of a call; None if it has none after ``seconds``."""
        deadline = self.now + seconds
        self.settle()
        while attempt.outcome is None and self.now < deadline:
            self.run(TICK_SECONDS)
        return attempt.outcome
