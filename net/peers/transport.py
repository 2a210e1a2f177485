"""The peer transport: Raft messages and calls, framed over TCP, with two connections per direction.

Each member dials every other member and sends on those connections. On accepted connections it only reads and
responds to calls and pings (``net.peers.server``). Sending never blocks: if there is no connection or its
buffer is full, messages are dropped and Raft retransmits. Both sides close idle connections, so half-open
ones do not linger.

The main connection carries entries, which can queue for seconds on a narrow link. As in etcd, heartbeats,
votes and reads therefore have a connection of their own. This priority connection is dialed after the main
one, which carries everything until then. If either is lost, both are closed, so a peer that cannot receive
entries receives no heartbeats either.

A member that cannot reach a peer, but receives its pings, asks it for a reverse connection: the peer dials,
and the two then swap roles. So one working direction is enough, as in etcd, also for snapshots.

A lost connection does not show that the peer has exited. A refusal to connect again at the same URL does
(``MemberDown``): the host is up, and nothing listens there any more.

Each method has its own window of calls per peer, and further calls queue here. So a peer never rejects a call
for its load, and calls that wait for the log do not delay those of another method, such as lease renewals.

The set of peers tracks the cluster membership (``set_members``). An unknown peer may be a member whose
addition is not yet applied locally, so it is dialed back at its advertised URLs (``add_unknown``). Otherwise
a lagging member could never catch up from a newly added leader.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

import trio

from tercet.core import rpc_errors
from tercet.core.raft.types import AppendRequest, MemberDown, Message, ProposeRequest, Unreachable
from tercet.core.rpc_errors import RpcRejected, RpcUnknown, Status
from tercet.core.wire.peer import (
    CALLS_MAX,
    FORMAT_VERSION,
    FRAME_BYTES_MAX,
    MAGIC,
    Call,
    CallResponse,
    ClaimUpdate,
    FrameDecoder,
    Hello,
    HelloAck,
    HelloReject,
    PeerProtocolError,
    Pong,
    Purpose,
    ReverseRequest,
    encode,
    encode_batches,
)

from ..common.fairness import Slots
from ..common.quorum_advice import LOST_QUORUM_ADVICE
from ..common.work import WorkReport
from ..connections.channel import PENDING_BYTES_MAX, Channel, Identity, read_frames, until_error
from ..connections.dial import Dialer
from ..replica.replica import Replica
from ..telemetry.metrics import Sample
from ..world import Clock, Connection, World
from .opening import Opening
from .pings import PING_SECONDS, Pings
from .server import HELLO_TIMEOUTS, PeerServer
from .v2_stats import Latency, Traffic

#: The calls whose requests or responses can have megabytes. They use the main connection.
BULK_METHODS: Final = frozenset({"console/recording", "machine_calls"})
#: The messages that carry entries. They use the main connection too.
_BULK_MESSAGES: Final = frozenset({AppendRequest, ProposeRequest})
#: Peer timeouts for connecting. They exclude the lookup, which a slow name server may need longer for.
CONNECT_TIMEOUTS: Final = 5
#: Peer timeouts for which a snapshot waits for a reverse connection after its own attempt to dial has failed.
REVERSE_TIMEOUTS: Final = 5
#: Maximum number of reverse connections to one peer. Those that it has abandoned stay until they time out.
REVERSE_CONNECTIONS_MAX: Final = 16
#: Redial if nothing is received for this many peer timeouts.
IDLE_TIMEOUTS: Final = 3
#: Maximum number of unknown peers that are dialed back at a time.
UNKNOWN_PEERS_MAX: Final = 16
#: Size limit of the advertised URLs in a hello.
OWN_URLS_BYTES_MAX: Final = 600
NO_HANDSHAKE: Final = (
    "no handshake response; check that a member listens there and that the URL scheme matches its "
    "TLS settings"
)


class _Route(NamedTuple):
    """Where to dial a peer. The host name in a URL may have several addresses."""

    url: str
    first_address: int  # the one to try first, modulo their number


class Peer:
    """A dialed member: its connections, if any, and the calls in flight on them."""

    PENDING_WORK = ("calls", "call_slots")

    def __init__(self, member_id: int, urls: tuple[str, ...], calls_max: int) -> None:
        """Create a disconnected peer. ``calls_max`` limits the calls in flight for each method."""
        self.member_id = member_id
        self.urls = urls
        self.channel: Channel | None = None  # of the main connection
        self.priority_channel: Channel | None = None  # None whenever ``channel`` is
        self.priority_pings: Pings | None = None  # of the latest priority connection
        self.disconnected_at = 0.0  # monotonic seconds; at first, when it became a peer
        self.scope = trio.CancelScope()  # cancels the dial task
        self.unknown = False  # not in the local membership
        self.advertised_urls: tuple[str, ...] = ()  # URLs from its hello, possibly newer than the membership
        self.configured_urls: tuple[str, ...] = ()  # those that the local settings have for its name
        self.other_urls: tuple[str, ...] = ()  # of all members, once one of them has responded in its place
        self.last_good_route = _Route("", 0)  # of the last attempt to dial that succeeded
        self.was_listening = False  # whether the last attempt to dial the main connection succeeded
        self.openings: dict[Purpose, Opening] = {}
        self.reverse_dials: set[Purpose] = set()  # the reverse connections that are being dialed
        self.reverse_connections = 0  # dialed at its request, including ``reverse_dials``
        self.sent_bytes = 0  # message bytes since startup
        self.sent_appends = 0  # batches that end with an append
        self.lost_appends = 0  # append batches that could not be sent
        self.latency = Latency()
        self.calls: dict[int, _PendingCall] = {}  # by number: sent, and without a response
        self.call_slots = Slots(calls_max)  # by method; each of ``calls`` holds a slot
        self._attempt = 0

    def _all_urls(self) -> tuple[str, ...]:
        urls = (*self.urls, *self.configured_urls, *self.advertised_urls, *self.other_urls)
        return tuple(dict.fromkeys(urls))

    def next_route(self) -> _Route:
        """Return the route that last worked, else the next in round-robin order. Its URL is "" if none.

        Self-advertised URLs come later, because they are wrong if the peer was started without the flag.
        Each pass through all URLs starts with the next address of each host name.
        """
        urls = self._all_urls()
        if not urls:
            return _Route("", self._attempt)
        passes, position = divmod(self._attempt, len(urls))
        self._attempt += 1
        return _Route(urls[position], first_address=passes)

    def mark_reached(self) -> None:
        """Record that the last route worked, so that it is tried first next time."""
        self._attempt -= 1  # undo the increment of ``next_route``
        if not self.other_urls:
            return
        urls = self._all_urls()
        position = self._attempt % len(urls)
        # If the peer is back at one of its own URLs, stop trying those of the other members.
        if urls[position] in self.urls:
            self._attempt = position  # so that it selects the same URL in the shorter list
            self.other_urls = ()

    def channel_for(self, *, is_bulk: bool) -> Channel | None:
        """Return the channel on which to send, or None if the peer is disconnected."""
        if is_bulk or self.priority_channel is None:
            return self.channel
        return self.priority_channel

    def fail_calls(self) -> None:
        """Fail the in-flight calls after a disconnect. Their outcome is unknown."""
        for number in list(self.calls):
            self.finish_call(number, None)

    def finish_call(self, number: int, response: CallResponse | None) -> None:
        """Pass the response to the caller, and let the next call of its method start."""
        call = self.calls.pop(number, None)
        if call is not None:
            call.response = response
            call.finished.set()
            self.call_slots.release(call.method)


class _PendingCall:
    """A call in flight. ``response`` stays None if the connection is lost."""

    __slots__ = ("finished", "method", "response")

    def __init__(self, method: str) -> None:
        self.method = method
        self.finished = trio.Event()
        self.response: CallResponse | None = None


class Incoming(Protocol):
    """The part of ``net.peers.server.PeerServer`` that the outgoing connections need."""

    async def serve(self, connection: Connection) -> None:
        """Serve a reverse connection that this member has dialed, like one that it has accepted."""

    def is_connected(self, member_id: int) -> bool:
        """Return whether that member has an open connection to this one."""


class Peers:
    """The outgoing connections of one member.

    Args:
        peer_urls: The initial peers by member ID. The local member is skipped.
        own_urls: The URLs to advertise in the handshake.
        dialer: Connects to a URL. The default presents no client certificate.
        calls_max: The calls of one method that may be in flight to one peer; capped at ``CALLS_MAX``.
        hello_seconds: The time that a peer has for its part of the handshake.
        requires_certificates: Whether the peer port admits only peers with a verified certificate. Then
            only such peers get a reverse connection.
    """

    COMPONENTS = ("peers",)
    OPTIONAL_TASKS = ("_dial_until_removed", "_run_priority_connection", "_serve_reverse")

    def __init__(
        self,
        world: World,
        replica: Replica,
        peer_urls: Mapping[int, tuple[str, ...]],
        own_urls: tuple[str, ...] = (),
        dialer: Dialer | None = None,
        calls_max: int = CALLS_MAX,
        hello_seconds: float = HELLO_TIMEOUTS,
        *,
        requires_certificates: bool = False,
    ) -> None:
        """Record the initial peers. They are dialed only once ``run`` is running."""
        self._requires_certificates = requires_certificates  # of a peer that requests a reverse connection
        self._hello_seconds = hello_seconds
        peer_timeout = replica.limits.peer_timeout
        self._connect_seconds = CONNECT_TIMEOUTS * peer_timeout
        self._reverse_seconds = REVERSE_TIMEOUTS * peer_timeout
        self._idle_seconds = IDLE_TIMEOUTS * peer_timeout
        self._calls_max = min(calls_max, CALLS_MAX)
        self._world = world
        self._dialer = dialer or Dialer(world)
        self._replica = replica
        self._identity = Identity(replica.cluster_id, replica.member_id)
        self._guard = replica.guard
        self._links = replica.links
        self._own_urls = own_urls if sum(map(len, own_urls)) <= OWN_URLS_BYTES_MAX else ()
        self.peers: dict[int, Peer] = {}
        self.sent = Traffic()
        self._incoming: Incoming  # set by ``run``, whose tasks are its only users
        self._member_urls: tuple[str, ...] = ()  # of all members, including this one
        self._nursery: trio.Nursery | None = None
        self._call_number = 0
        self._pinged: dict[Pings, tuple[Peer, trio.CancelScope]] = {}  # by connection; the scope closes it
        self.set_members(peer_urls)

    @property
    def own_id(self) -> int:
        """The local member ID."""
        return self._identity.member_id

    # Membership.

    def set_members(self, peer_urls: Mapping[int, tuple[str, ...]], removed: Collection[int] = ()) -> None:
        """Set the members to dial and their URLs, and disconnect from former members.

        Args:
            removed: IDs of permanently removed members. These are dropped even if they are unknown peers.
        """
        self._member_urls = tuple(url for _, urls in sorted(peer_urls.items()) for url in urls)
        for member_id, peer in list(self.peers.items()):
            may_be_new_member = peer.unknown and member_id not in removed
            if member_id not in peer_urls and not may_be_new_member:
                del self.peers[member_id]
                self._links.connected_at.pop(member_id, None)
                peer.scope.cancel()
        for member_id, urls in sorted(peer_urls.items()):
            if member_id == self._identity.member_id:
                continue
            known = self.peers.get(member_id)
            if known is None:
                self._add(member_id, urls)
            else:
                known.urls = urls
                known.unknown = False

    def add_unknown(self, member_id: int, urls: tuple[str, ...]) -> bool:
        """Dial back an unknown peer. Return False if there are too many unknown peers."""
        if sum(peer.unknown for peer in self.peers.values()) >= UNKNOWN_PEERS_MAX:
            return False
        peer = self._add(member_id, urls)
        peer.unknown = True
        return True

    def silent_seconds(self, member_id: int) -> float:
        """Return for how long a peer has been disconnected; 0 if it is connected or is no peer."""
        peer = self.peers.get(member_id)
        if peer is None or member_id in self._links.connected_at:
            return 0.0
        return self._world.clock.monotonic() - peer.disconnected_at

    def _add(self, member_id: int, urls: tuple[str, ...]) -> Peer:
        peer = Peer(member_id, urls, self._calls_max)
        peer.disconnected_at = self._world.clock.monotonic()
        self.peers[member_id] = peer
        if self._nursery is not None:
            self._nursery.start_soon(self._dial_until_removed, peer)
        return peer

    # Sending.

    def send(self, messages: list[Message]) -> list[Message]:
        """Send messages with one write per connection. Return those that could not be sent.

        A message without entries can overtake one with entries. Each kind stays in order on its connection.
        """
        batches: dict[tuple[int, bool], list[Message]] = {}
        for message in messages:
            destination = (message.to, type(message) in _BULK_MESSAGES)
            if destination in batches:
                batches[destination].append(message)
            else:
                batches[destination] = [message]
        unsent: list[Message] = []
        for (to, is_bulk), batch in batches.items():
            peer = self.peers.get(to)
            is_sent = peer is not None and self._send_batch(peer, batch, is_bulk=is_bulk)
            if not is_sent:
                self._world.probe.count("etcd_network_peer_sent_failures_total", len(batch), To=f"{to:x}")
                unsent += batch
        return unsent

    def announce_claim(self) -> None:
        """Send this member's new claim on all connections, ahead of the messages that depend on it."""
        for peer in self.peers.values():
            for channel in (peer.channel, peer.priority_channel):
                if channel is not None:
                    self._send_claim(channel)

    def _send_claim(self, channel: Channel) -> None:
        is_sent = channel.send(encode(ClaimUpdate(self._guard.claim)))
        if not is_sent:
            channel.connection.close()

    def _send_batch(self, peer: Peer, batch: list[Message], *, is_bulk: bool) -> bool:
        """Send and count messages in one write. Return False without a connection or buffer space."""
        has_append = type(batch[-1]) is AppendRequest
        channel = peer.channel_for(is_bulk=is_bulk)
        if channel is not None:
            data = encode_batches(batch)
            is_sent = channel.send(data)
            if is_sent:
                peer.sent_bytes += len(data)
                if has_append:
                    peer.sent_appends += 1
                    self.sent.record(self._world.clock.monotonic(), len(data))
                return True
        if has_append:
            peer.lost_appends += 1
        return False

    async def call(self, member_id: int, method: str, payload: bytes, timeout: float) -> bytes:
        """Call a member and return its response. ``timeout`` is in seconds, and includes the queue.

        Raises:
            RpcError: The member's error; NO_LEADER or NOT_PROPOSED if the call was not sent, because there is
                no connection or the time ran out in the queue; TIMEOUT if its outcome is unknown.
        """
        peer = self.peers.get(member_id)
        if peer is None or peer.channel is None:
            raise rpc_errors.NO_LEADER.fresh()
        pending = None
        with self._world.clock.timeout(timeout):
            await peer.call_slots.acquire(method)
            pending = self._send_call(peer, method, payload)
            # If the caller gives up, the call keeps its slot, because the peer is still running it.
            await pending.finished.wait()
        if pending is None:  # the call timed out in the queue
            raise rpc_errors.NOT_PROPOSED.fresh()
        response = pending.response
        if response is None:  # the call timed out, or the connection was lost
            raise rpc_errors.TIMEOUT.fresh()
        if response.code:
            error_class = RpcRejected if response.definite else RpcUnknown
            raise error_class(Status(response.code), response.text)
        return response.payload

    def _send_call(self, peer: Peer, method: str, payload: bytes) -> _PendingCall:
        """Send a call that has a slot. Raises NO_LEADER and releases the slot if that is impossible."""
        self._call_number += 1
        number = self._call_number
        channel = peer.channel_for(is_bulk=method in BULK_METHODS)
        is_sent = channel is not None and channel.send(encode(Call(number, method, payload)))
        if not is_sent:
            peer.call_slots.release(method)
            raise rpc_errors.NO_LEADER.fresh()
        pending = _PendingCall(method)
        peer.calls[number] = pending
        return pending

    # Dialing.

    async def run(self, incoming: Incoming) -> None:
        """Maintain a connection to every peer until cancelled."""
        self._incoming = incoming
        async with trio.open_nursery() as nursery:
            for peer in self.peers.values():
                nursery.start_soon(self._dial_until_removed, peer)
            self._nursery = nursery
            try:
                await self._ping_all()
            finally:
                self._nursery = None

    async def _dial_until_removed(self, peer: Peer) -> None:
        with peer.scope:
            await self._reconnect_loop(peer)

    async def _reconnect_loop(self, peer: Peer) -> None:
        """Connect to a peer, run the connections until one is lost, and connect again. Never returns."""
        backoff = Backoff(self._world.clock)
        while True:
            with _opening(peer, Purpose.MAIN) as opening:
                with opening.dialing:  # cancelled if a reverse connection arrives first
                    await self._dial_until_connected(peer, opening, backoff)
                assert opening.result is not None
                connection, decoder = opening.result
                connected_at = self._world.clock.monotonic()
                self._links.connected_at[peer.member_id] = connected_at
                try:
                    await self._run_connections(peer, connection, decoder)
                finally:
                    self._on_disconnected(peer)
            backoff.reset_if_stable(connected_at)
            await self._back_off(peer, backoff, was_rejected=False, error="connection closed by peer")

    async def _dial_until_connected(self, peer: Peer, opening: Opening, backoff: Backoff) -> None:
        """Try the peer's URLs in rotation, with backoff, until ``opening`` has a connection."""
        while True:
            route = peer.next_route()
            was_listening = peer.was_listening
            peer.was_listening = False
            try:
                with opening.attempt() as attempt:
                    await self._dial(peer, route, opening)
                    peer.mark_reached()
                if attempt.cancelled_caught:  # by a ping from the peer
                    continue  # the peer is running, so there is no reason to back off
                peer.was_listening = True
                return
            except (OSError, trio.ClosedResourceError) as error:
                # A refusal shows that the peer has exited only if the previous attempt has succeeded.
                # Otherwise the URL may be wrong, or a firewall may reject this direction.
                if was_listening and isinstance(error, ConnectionRefusedError):
                    self._on_refused(peer.member_id)
                reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
                was_rejected = False
            except PeerProtocolError as error:
                reason = str(error)
                was_rejected = True
            await self._back_off(peer, backoff, was_rejected=was_rejected, url=route.url, error=reason)

    def _on_refused(self, member_id: int) -> None:
        # A leader whose own connection is still open is running, even if its port has become unreachable.
        if member_id == self._replica.leader_id and not self._incoming.is_connected(member_id):
            self._replica.inbox.post(MemberDown(member_id))

    def _has_quorum(self) -> bool:
        """Return whether this member knows a leader, or is connected to enough voters to elect one."""
        replica = self._replica
        voters = replica.state.configuration.voters
        reached = sum(voter == replica.member_id or self._incoming.is_connected(voter) for voter in voters)
        return bool(replica.leader_id) or 2 * reached > len(voters)

    async def _back_off(self, peer: Peer, backoff: Backoff, *, was_rejected: bool, **fields: str) -> None:
        """Log a failure with ``fields``, and sleep until the next attempt is due."""
        level = "warn" if backoff.should_warn() else "debug"
        if not self._has_quorum():
            fields["hint"] = (
                "this member has no leader; start the other members, or check the network to them; "
                f"{LOST_QUORUM_ADVICE}"
            )
        self._log(level, "cannot reach peer", peer, **fields)
        jitter = 0.5 + self._world.rng.stream("peers").random() / 2  # from 0.5 to 1
        await self._world.clock.sleep(backoff.next_delay(was_rejected=was_rejected) * jitter)

    async def _dial(self, peer: Peer, route: _Route, opening: Opening) -> None:
        """Make one attempt, and offer the connection. Raises as ``open_for_snapshot`` does."""
        connection = await self._connect(route)
        try:
            decoder = await self._handshake(peer, connection, opening.purpose, route.url)
        except BaseException:
            connection.close()
            raise
        peer.last_good_route = route
        opening.offer(connection, decoder)

    async def _connect(self, route: _Route) -> Connection:
        return await self._dialer.dial(
            route.url, first_address=route.first_address, timeout=self._connect_seconds
        )

    def _on_disconnected(self, peer: Peer) -> None:
        """Mark a peer as disconnected, fail its calls, and report the loss."""
        self._links.connected_at.pop(peer.member_id, None)
        peer.disconnected_at = self._world.clock.monotonic()
        peer.channel = None
        peer.priority_channel = None
        peer.fail_calls()
        labels = {"Local": f"{self.own_id:x}", "Remote": f"{peer.member_id:x}"}
        self._world.probe.count("etcd_network_disconnected_peers_total", **labels)
        self._replica.inbox.post(Unreachable(peer.member_id))

    def _log(self, level: str, what: str, peer: Peer, **fields: str) -> None:
        self._world.probe.log(level, what, peer=f"{peer.member_id:x}", **fields)

    def _hello(self, peer: Peer, purpose: Purpose, *, reverse: bool = False) -> bytes:
        """Return the first bytes of a connection to ``peer``: the magic bytes and an encoded ``Hello``."""
        local = self._identity
        hello = Hello(
            FORMAT_VERSION,
            local.cluster_id,
            local.member_id,
            peer.member_id,
            self._own_urls,
            purpose,
            reverse,
            self._guard.claim,
            self._replica.has_leader,
        )
        return MAGIC + encode(hello)

    async def _handshake(
        self, peer: Peer, connection: Connection, purpose: Purpose, url: str = ""
    ) -> FrameDecoder:
        """Perform the handshake and return the decoder. Raises as ``open_for_snapshot`` does.

        ``url`` is the one that this member has dialed; "" on a reverse connection.
        """
        decoder = FrameDecoder()
        with self._world.clock.timeout(self._hello_seconds) as scope:
            await connection.send_all(self._hello(peer, purpose))
            frames = await read_frames(connection, decoder)
        if scope.cancelled_caught or not frames:
            raise ConnectionAbortedError(NO_HANDSHAKE)
        response = frames[0]
        if isinstance(response, HelloReject):
            if response.claim is not None:
                self._guard.check_peer(peer.member_id, response.claim, has_leader=response.has_leader)
                if url in self._member_urls or url in peer.configured_urls:
                    self._guard.on_claim_at(url, response.claim)
            if response.removed:
                self._replica.removal.confirm(is_no_repair=response.is_no_repair)
            if response.wrong_member:
                # Another member listens at the peer's URL. If the two have swapped addresses, the peer is
                # at that member's URL, so try the URLs of all members.
                peer.other_urls = self._member_urls
            raise PeerProtocolError(f"rejected by peer: {response.reason}")
        if not isinstance(response, HelloAck) or response.sender != peer.member_id:
            raise PeerProtocolError("expected a HelloAck from the dialed member")
        decoder.bytes_max = FRAME_BYTES_MAX
        return decoder

    @asynccontextmanager
    async def open_for_snapshot(self, member_id: int) -> AsyncIterator[tuple[Connection, FrameDecoder]]:
        """Open a dedicated snapshot connection to a member, at most one at a time, and close it on exit.

        Raises:
            OSError: The member is unknown or unreachable, or the handshake timed out.
            PeerProtocolError: The member rejected the handshake.
        """
        peer = self.peers.get(member_id)
        if peer is None:
            raise ConnectionAbortedError(f"member {member_id:x} is not known")
        with _opening(peer, Purpose.SNAPSHOT) as opening:
            with opening.dialing:
                try:
                    await self._dial(peer, peer.next_route(), opening)
                    peer.mark_reached()
                except (OSError, PeerProtocolError):
                    # A running peer may open a reverse connection instead, which cancels this sleep.
                    if peer.channel is not None:
                        await self._world.clock.sleep(self._reverse_seconds)
                    if opening.result is None:
                        raise
            assert opening.result is not None
            yield opening.result

    async def open_for_relay(self, member_id: int) -> Connection:
        """Return a connection for calls; the caller closes it. Raises as ``open_for_snapshot`` does."""
        peer = self.peers.get(member_id)
        if peer is None or not peer.urls:
            raise ConnectionAbortedError(f"member {member_id:x} is not known")
        route = peer.last_good_route if peer.last_good_route.url else _Route(peer.urls[0], 0)
        connection = await self._connect(route)
        try:
            await self._handshake(peer, connection, Purpose.RELAY, route.url)
        except BaseException:
            connection.close()
            raise
        return connection

    # Reverse connections.

    def on_ping(self, member_id: int) -> list[ReverseRequest]:
        """Record a ping from a member, and return the requests to send back to it."""
        peer = self.peers.get(member_id)
        if peer is None:
            return []
        requests = []
        for opening in peer.openings.values():
            needs_reverse = opening.on_ping()
            if needs_reverse:
                requests.append(ReverseRequest(opening.purpose))
        return requests

    async def use_reverse(self, hello: Hello, connection: Connection) -> None:
        """Use a reverse connection if it is still needed, and return when it may be closed.

        Raises as ``open_for_snapshot`` does.
        """
        peer = self.peers.get(hello.sender)
        if peer is None:
            return
        opening = peer.openings.get(hello.purpose)
        if opening is None or not opening.is_waiting:
            return
        decoder = await self._handshake(peer, connection, hello.purpose)
        is_taken = opening.offer(connection, decoder)
        if is_taken:
            if hello.purpose is not Purpose.PRIORITY:  # the main connection has logged the problem
                self._log("warn", "cannot reach peer; using a connection that it has dialed", peer)
            await opening.closed.wait()

    def _on_reverse_request(self, peer: Peer, purpose: Purpose) -> None:
        """Start dialing the reverse connection that a peer has requested, if that is safe and needed."""
        # The peer repeats its request at each ping, also while this member waits for a slow lookup.
        if purpose in peer.reverse_dials or peer.reverse_connections >= REVERSE_CONNECTIONS_MAX:
            return
        route = peer.last_good_route
        # A host that takes over the address of an http:// peer URL could otherwise send Raft messages.
        if self._requires_certificates and not self._dialer.verifies(route.url):
            return
        assert self._nursery is not None
        peer.reverse_dials.add(purpose)
        peer.reverse_connections += 1
        self._nursery.start_soon(self._serve_reverse, peer, route, purpose)

    async def _serve_reverse(self, peer: Peer, route: _Route, purpose: Purpose) -> None:
        """Dial a reverse connection and serve it. After a failure, the peer asks again."""
        with suppress(OSError, trio.ClosedResourceError):
            try:
                connection = await self._connect(route)
            finally:
                peer.reverse_dials.remove(purpose)
            with closing(connection):
                await connection.send_all(self._hello(peer, purpose, reverse=True))
                await self._incoming.serve(connection)
        peer.reverse_connections -= 1

    # Established connections.

    async def _run_connections(self, peer: Peer, connection: Connection, decoder: FrameDecoder) -> None:
        """Run a main connection, and a priority connection beside it, until either fails or times out."""
        peer.channel = Channel(connection, PENDING_BYTES_MAX)
        self._send_claim(peer.channel)  # it may have changed during the handshake
        self._log("info", "established connection to peer", peer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_priority_connection, peer, nursery.cancel_scope)
            await self._run_channel(peer, peer.channel, decoder)
            nursery.cancel_scope.cancel()
        self._log("warn", "lost connection to peer", peer)

    async def _run_priority_connection(self, peer: Peer, both_connections: trio.CancelScope) -> None:
        """Open and run the priority connection, and cancel ``both_connections`` when it is lost."""
        backoff = Backoff(self._world.clock)
        with _opening(peer, Purpose.PRIORITY) as opening:
            with opening.dialing:
                while True:  # ``opening.offer`` ends this loop by cancelling ``dialing``
                    route = peer.last_good_route
                    # Failures are not logged: the main connection carries all messages in the meantime.
                    with suppress(OSError, trio.ClosedResourceError, PeerProtocolError), opening.attempt():
                        await self._dial(peer, route, opening)
                    await self._world.clock.sleep(backoff.next_delay(was_rejected=False))
            assert opening.result is not None
            connection, decoder = opening.result
            peer.priority_channel = Channel(connection, PENDING_BYTES_MAX)
            self._send_claim(peer.priority_channel)
            await self._run_channel(peer, peer.priority_channel, decoder)
            both_connections.cancel()

    async def _run_channel(self, peer: Peer, channel: Channel, decoder: FrameDecoder) -> None:
        """Write, ping and read on an outgoing connection until it fails or times out."""
        pings = Pings(self._world.clock, channel)
        if channel is peer.priority_channel:
            peer.priority_pings = pings
        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_error, channel.write_pending, nursery.cancel_scope)
            pings.send()
            self._pinged[pings] = (peer, nursery.cancel_scope)
            try:
                on_data = partial(self._on_responses, peer, channel, decoder, pings)
                await channel.connection.receive_each(on_data, urgent=True)
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                pass
            except PeerProtocolError as error:
                self._log("warn", "peer protocol violation", peer, error=str(error))
            finally:
                del self._pinged[pings]
            nursery.cancel_scope.cancel()

    def _on_responses(
        self, peer: Peer, channel: Channel, decoder: FrameDecoder, pings: Pings, data: bytes
    ) -> bool:
        """Handle what the dialed member sends back. Return False at EOF. Raises ``PeerProtocolError``."""
        for frame in decoder.feed(data):
            if isinstance(frame, CallResponse):
                pings.alive_at = self._world.clock.monotonic()
                peer.finish_call(frame.number, frame)
            elif isinstance(frame, Pong):
                seconds = pings.on_pong(frame)
                if frame.read_bytes:
                    self._links.slow_transfer_at = pings.alive_at
                # The main connection's round trip includes the wait behind entries, as replication does.
                if seconds is not None and channel is peer.channel:
                    self._record_round_trip(peer, seconds)
            elif isinstance(frame, ReverseRequest):
                self._on_reverse_request(peer, frame.purpose)
            else:
                raise PeerProtocolError(f"unexpected {type(frame).__name__} from the dialed member")
        return bool(data)

    def _record_round_trip(self, peer: Peer, seconds: float) -> None:
        peer.latency.record(seconds)
        to = f"{peer.member_id:x}"
        self._world.probe.observe("etcd_network_peer_round_trip_time_seconds", seconds, To=to)

    async def _ping_all(self) -> None:
        """Ping on all connections together, and close those whose peer has been silent for too long."""
        clock = self._world.clock
        while True:
            await clock.sleep(PING_SECONDS)
            now = clock.monotonic()
            for pings, (peer, scope) in self._pinged.items():
                if now - pings.alive_at > self._idle_seconds:
                    scope.cancel()
                    self._count_if_blocked(peer, now)
                elif now - pings.opened_at >= PING_SECONDS / 2:  # the peer's ``Opening`` counts time in pings
                    pings.send()

    def _count_if_blocked(self, peer: Peer, now: float) -> None:
        # With a wrong MTU, one large proposal blocks all later ones, while the other connection works.
        priority = peer.priority_pings
        is_blocked = priority is not None and now - priority.alive_at < self._idle_seconds / 2
        if is_blocked and peer.member_id == self._replica.leader_id:
            self._links.blocked_count += 1

    def report_work(self, report: WorkReport) -> None:
        """Report the unsent bytes of each connection, and the connections that are missing."""
        for member_id, peer in self.peers.items():
            if peer.channel is not None:
                peer.channel.report_work(report)
            if (peer.channel is None or peer.priority_channel is None) and not peer.unknown:
                report.leftover(self, f"a connection to {member_id}", "missing")


@contextmanager
def _opening(peer: Peer, purpose: Purpose) -> Iterator[Opening]:
    """Let the peer's reverse connections compete with the member's own. Closes the winner on exit."""
    opening = Opening(purpose)
    peer.openings[purpose] = opening
    try:
        yield opening
    finally:
        del peer.openings[purpose]
        opening.close()


#: Initial and maximum retry delay in seconds. The delay doubles after each failure.
BACKOFF_INITIAL: Final = 0.05
BACKOFF_MAX: Final = 1.0
#: Warn after an outage of this many seconds; members rarely start simultaneously.
WARN_SECONDS: Final = 5.0  # Fixed: affects only the log
#: A shorter connection does not reset the backoff, so a peer that hangs up is not redialed in a tight loop.
STEADY_SECONDS: Final = 1.0  # Fixed: affects only the pause before the next attempt


class Backoff:
    """Backoff state for one peer."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._reset()

    def reset_if_stable(self, since: float) -> None:
        """Reset the backoff if the connection established at ``since`` lasted long enough."""
        if self._clock.monotonic() - since >= STEADY_SECONDS:
            self._reset()

    def _reset(self) -> None:
        self._delay = BACKOFF_INITIAL
        self._outage_began: float | None = None

    def should_warn(self) -> bool:
        """Record a failed attempt and return whether to log a warning."""
        now = self._clock.monotonic()
        if self._outage_began is None:
            self._outage_began = now
        return now - self._outage_began >= WARN_SECONDS

    def next_delay(self, *, was_rejected: bool) -> float:
        """Return the delay in seconds, before jitter of up to 50%. A rejection selects the maximum."""
        delay = BACKOFF_MAX if was_rejected else self._delay
        self._delay = min(delay * 2, BACKOFF_MAX)
        return delay


def peer_samples(peers: Peers, server: PeerServer) -> Iterator[Sample]:
    """Yield the connection state and byte counters of each peer."""
    for member, peer in peers.peers.items():
        labels = (("Local", f"{peers.own_id:x}"), ("Remote", f"{member:x}"))
        yield Sample("etcd_network_active_peers", float(peer.channel is not None), labels)
        yield Sample("etcd_network_peer_sent_bytes_total", float(peer.sent_bytes), (("To", f"{member:x}"),))
    for member, count in sorted(server.received_bytes.items()):
        yield Sample("etcd_network_peer_received_bytes_total", float(count), (("From", f"{member:x}"),))
