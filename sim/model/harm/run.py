"""Replay a list of events on the Raft core, with clients.

An event is a transcript command, or one of these::

    write NODE | read NODE             a client sends a request
    deliver FROM->TO TYPE [AGE]        the newest message of that class on the link; AGE 2: the second newest
    duplicate FROM->TO TYPE [AGE]      deliver a copy of such a message
    pass TICKS                         all clocks run, and each message takes one tick
    retry write NODE | retry read NODE    time passes while a client repeats a request until it completes

An event that is impossible, such as the delivery of a message that was never sent, is skipped. Every
subsequence of a run is therefore a run, and the same events can be replayed with and without a rule.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from tercet.core.raft import Message, Role

from ..transcript import BadCommand, InteractionEnv, Transcript
from ..transcript.commands import Without
from .clients import Clients, Harm, HarmKind, Request

#: The interval between the attempts of a client. A write through a follower takes 4 ticks.
_RETRY_TICKS: Final = 5


class Scope(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The initial state of a search, the events that it may use, and the harm that it looks for."""

    harm: HarmKind
    cluster: str = "1 2 3 pre_vote=no check_quorum=no"  # the arguments of the command ``cluster``
    #: The transcript commands that lead to the initial state. They run with all rules.
    start: tuple[str, ...] = ("campaign 1", "settle")
    prefix: tuple[str, ...] = ()  # every run starts with these events
    #: The events from which the search chooses, besides deliveries and reads. It replaces ``N`` with a node,
    #: and ``T`` with a number of ticks.
    events: tuple[str, ...] = ("campaign N", "write N")
    ending: tuple[str, ...] = ()  # every attempt ends with these events, which may also contain ``N``
    followers_serve: bool = False  # ``write`` and ``read`` may go to a follower, which makes runs less clear
    deadline_ticks: int = 50  # after which ``retry`` reports no progress; an election timeout has 10 to 19


class Run:
    """A cluster in the initial state of a scope, and its clients.

    Args:
        seed: Determines the election timeouts.
        rule: The rule to disable once the initial state is reached; "" for none.
        watch: Also check Raft's safety properties (``InteractionEnv``).

    Attributes:
        first: The position of the first record after those of the initial state.
        spans: For each event that was not skipped, its text and the positions of its records.
        has_request_at_follower: Whether a ``write`` or a ``read`` has gone to a node that was not a leader.
    """

    def __init__(self, scope: Scope, seed: int, without: Without, rule: str, *, watch: bool = False) -> None:
        """Start the cluster, run the scope's ``start`` commands, and then disable the rule."""
        self.env = InteractionEnv(watch=watch)
        self.clients = Clients(self.env)
        self.spans: list[tuple[str, range]] = []
        self.has_request_at_follower = False
        self.scope = scope
        self._transcript = Transcript(self.env, without)
        self._missed_deadline: Harm | None = None
        self._run_command(f"cluster {scope.cluster} seed={seed}")
        for command in scope.start:
            self._run_command(command)
        if rule:
            self._run_command(f"without {rule}")
        self.first = len(self.env.records)

    @property
    def harm(self) -> Harm | None:
        """The harm that a client has seen, or None."""
        return self.clients.harm or self._missed_deadline

    def apply(self, event: str) -> None:
        """Let an event happen, unless it is impossible."""
        first = len(self.env.records)
        with suppress(BadCommand):
            self._dispatch(event)
        if len(self.env.records) > first:
            self.spans.append((event, range(first, len(self.env.records))))

    def finish_read(self) -> range:
        """End all faults and repeat the last read until it has a response, or until the deadline.

        Returns:
            The positions of the new records; empty if there is no read, or if the last one has its response.
        """
        first = len(self.env.records)
        read = self.clients.last_read
        if read is None or read.returned is not None:
            return range(first, first)
        self._end_faults()
        if not self.clients.is_pending(read):  # a restart has ended it
            read = self.clients.call(read.member, is_write=False)
        self._repeat_until_response(read)
        return range(first, len(self.env.records))

    def _end_faults(self) -> None:
        """Heal all links, restart the nodes that are down, and release all held disks."""
        if self.env.cut:
            self._run_command("heal")
        for node, peer in self.env.peers.items():
            if peer.state is None:
                self._run_command(f"restart {node}")
            elif peer.held_writes is not None:
                self._run_command(f"disk release {node}")

    def is_leader(self, node: int) -> bool:
        """Return whether a node is running, and believes that it is the leader."""
        state = self.env.peers[node].state
        return state is not None and state.role == Role.LEADER

    def _dispatch(self, event: str) -> None:
        """Execute an event from the module's list, or a transcript command.

        Raises:
            BadCommand: The event is impossible in the current state.
        """
        match event.split():
            case ["write" | "read" as operation, node]:
                self._send_request(int(node), is_write=operation == "write")
            case ["deliver" | "duplicate" as verb, link, message_class, *optional_age]:
                age = int(optional_age[0]) if optional_age else 1
                self._deliver(f"{link} {message_class}", age, is_copy=verb == "duplicate")
            case ["pass", ticks]:
                for _ in range(int(ticks)):
                    self._pass_tick()
            case ["retry", operation, node]:
                self._start_retried_request(int(node), is_write=operation == "write")
            case ["campaign", node] if self.is_leader(int(node)):
                pass  # a leader has no election timer
            case _:
                self._run_command(event)

    def _send_request(self, node: int, *, is_write: bool) -> None:
        """Let a client send a new request once. Raise ``BadCommand`` if the node is down."""
        self.env.running(node)  # raises if the node is down
        if not self.is_leader(node):
            self.has_request_at_follower = True
        request = self.clients.call(node, is_write=is_write)
        self._run_command(self.clients.command(request))

    def _run_command(self, command: str) -> None:
        """Run a transcript command, and let the members respond to their clients."""
        self._transcript.run([command])
        self.clients.respond()

    def _deliver(self, name: str, age: int, *, is_copy: bool) -> None:
        """Deliver the message that is the ``age``-th newest with this name, if there is one.

        Args:
            name: A link and a message class, such as "1->2 VoteRequest".
            is_copy: Leave the message in flight.
        """
        link = name.split()[0]
        on_link = [message_name(message) for message in self.env.in_flight if _link_of(message) == link]
        positions = [position for position, sent in enumerate(on_link, 1) if sent == name]
        if len(positions) < age:
            return
        position = positions[-age]  # on the link, where 1 is the oldest message
        if is_copy:
            self._run_command(f"duplicate {link}#{position}")  # moves both copies to the front
            self._run_command(f"deliver {link}")
        else:
            self._run_command(f"deliver {link}#{position}")

    def _pass_tick(self) -> None:
        """Deliver the messages that are in flight, but not their responses, and then advance every clock."""
        for _ in range(len(self.env.in_flight)):
            self._run_command("deliver")
        for node, peer in self.env.peers.items():
            if peer.is_active:
                self._run_command(f"tick {node}")

    def _start_retried_request(self, node: int, *, is_write: bool) -> None:
        self.env.running(node)  # raises if the node is down
        self._repeat_until_response(self.clients.call(node, is_write=is_write))

    def _repeat_until_response(self, request: Request) -> None:
        """Send a request again and again while time passes. At the deadline, record a lack of progress."""
        node = request.member
        deadline_ticks = self.scope.deadline_ticks
        for tick in range(deadline_ticks):
            if tick % _RETRY_TICKS == 0:
                self._run_command(self.clients.command(request))
            self._pass_tick()
            if request.returned is not None:
                return
        self._missed_deadline = Harm(HarmKind.NO_PROGRESS, request)
        text = "{0} has not responded to its client for {1} ticks"
        self.env.note("client", text, self.env.name(node), str(deadline_ticks), node_id=node)


def _link_of(message: Message) -> str:
    return f"{message.sender}->{message.to}"


def message_name(message: Message) -> str:
    """Return the link and the type of a message, as the event ``deliver`` names them."""
    return f"{_link_of(message)} {type(message).__name__}"


def replay(
    scope: Scope, seed: int, events: Iterable[str], without: Without, rule: str, *, watch: bool = False
) -> Run:
    """Apply ``events`` until a client sees harm. The other arguments are those of ``Run``."""
    run = Run(scope, seed, without, rule, watch=watch)
    for event in events:
        run.apply(event)
        if run.harm is not None:
            break
    return run
