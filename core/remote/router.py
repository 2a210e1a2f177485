"""The paths of the circuits through one member. It needs no leader, and stores nothing.

A caller's member finds the callee's endpoint by sending ``Open`` to all members. If the caller repeats it,
each of them passes it on once more, so two members that cannot reach each other get a path through a third.
``Accept`` returns along the way of the first ``Open`` that has arrived, and fixes the path.

A packet is forwarded at most once, and in order. If that is impossible, the path is closed at both ends.
The member of each end checks that end's permissions: when the circuit opens, and after each change.
It retires the circuit when that end's token has become invalid, so only open calls outlive a login.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from ..auth.store import AuthStore
from ..auth.values import READ, WRITE
from .keys import call_prefix, end_of, service_prefix
from .packets import (
    ACCEPT,
    CHECK,
    CHECKED,
    CONTROL_BYTES_MAX,
    HANG_UP,
    HEADER,
    IDLE,
    LEAVE,
    OPEN,
    PACKET_BYTES_MAX,
    PING_SECONDS,
    POLL,
    REDACT,
    REPORT,
    RESET,
    RETIRE,
    SILENCE_SECONDS,
    TO_CALLEE,
    TO_CALLER,
    Accept,
    Cause,
    Close,
    Link,
    Open,
    ProtocolError,
    Report,
    body_of,
    packet,
)

#: The circuits of one endpoint, as caller and as callee. Beyond that, it can open no further one.
CIRCUITS_MAX: Final = 10_000
#: While this many paths wait for their ``Accept``, a member takes no further ``Open`` from other members.
SEARCHES_MAX: Final = 50_000
_SERVICE_CHARACTERS_MAX: Final = 255
_REASON_CHARACTERS_MAX: Final = 1000

#: Returns the user of a token and of a certificate's name: "" if they identify nobody, and None if this
#: member has not applied the entry that issued the token.
Identify: TypeAlias = Callable[[str, str], "str | None"]


class EndpointCalls(NamedTuple):
    """An endpoint's response to a poll."""

    endpoint: int
    report: Report
    is_stranger: bool  # auth is enabled, and no circuit has shown that the endpoint has a user


class Port(Link):
    """A member's end of a link, to another member or to an endpoint.

    Attributes:
        member: The other member; 0 if the link is that of an endpoint.
        endpoint: Its ID; 0 if the link is that of a member.
        token: The one that its endpoint has sent last.
        is_full: The driver has no memory for further packets to it. A path that needs one is closed.
        report: Its endpoint's response to the last poll; None until that arrives.
    """

    def __init__(self, unsent: list[Link], member: int, endpoint: int, common_name: str) -> None:
        super().__init__(unsent)
        self.member = member
        self.endpoint = endpoint
        self.common_name = common_name
        self.token = ""
        self.is_full = False
        self.report: Report | None = None
        self.paths: dict[int, _Path] = {}
        if not member:
            self.packet_bytes_max = CONTROL_BYTES_MAX  # a stranger must not make this member buffer more

    @property
    def is_stranger(self) -> bool:
        """Whether it is the port of an endpoint that has not had a circuit, and so may have no user."""
        return self.packet_bytes_max == CONTROL_BYTES_MAX


@dataclass(slots=True)
class _Credentials:
    """Those of one end of a path."""

    user: str = ""  # "" until a check has needed it
    has_ended: bool = False  # its port no longer has a login of this user


@dataclass(slots=True, eq=False)
class _Path:
    """One circuit, as this member sees it."""

    id: int
    request: Open  # as it is passed on
    caller: Port
    callee: Port | None = None  # None until ``Accept``
    #: None if another member checks that end.
    caller_credentials: _Credentials | None = None
    callee_credentials: _Credentials | None = None
    delivered: int = 0  # the packets with frames that were passed on to the callee
    waited_seconds: float = 0.0  # for ``Accept``
    is_idle: bool = False  # since the stop, its caller has reported that only idle streams are open

    def may_accept(self, port: Port, accept: Accept) -> bool:
        """Return whether an ``Accept`` answers ``request``."""
        # A caller may have hung up, and reused the ID for another class. Only that one would be checked.
        if port is self.caller or accept.service != self.request.service:
            return False
        return bool(port.member) or port.endpoint == self.request.endpoint


class Router:
    """Forwards packets between ports. After each step, the driver writes the outboxes of ``unsent``.

    Args:
        auth: Returns the applied users and roles.

    Attributes:
        is_stopping: It opens no further circuit.
        checks: The ports that have sent ``CHECK``. The driver takes them, and calls ``confirm`` after a read.
        forwarded_packets, forwarded_bytes: Those with frames, since the start.
        overflows: The circuits that were closed because a port was full.
    """

    def __init__(self, auth: Callable[[], AuthStore], identify: Identify) -> None:
        self.unsent: list[Link] = []
        self.ports: dict[Port, None] = {}  # oldest first
        self.paths: dict[int, _Path] = {}
        self.endpoints: dict[int, Port] = {}  # the newest usable port of each
        self.members: dict[int, Port] = {}  # likewise
        self.checks: dict[Port, None] = {}
        self.is_stopping = False
        self.forwarded_packets = 0
        self.forwarded_bytes = 0
        self.overflows = 0
        self._usable: dict[int, list[Port]] = {}  # by endpoint: the ports that it has not left, oldest first
        self._searches: dict[int, _Path] = {}  # the paths that wait for ``Accept``
        self._auth = auth
        self._identify = identify
        self._checked_revision = 0

    # Ports.

    def add_endpoint(self, endpoint: int, common_name: str) -> Port:
        """Return the port of an endpoint's new link. ``common_name`` is that of its certificate, or ""."""
        port = Port(self.unsent, 0, endpoint, common_name)
        self.ports[port] = None
        self.endpoints[endpoint] = port
        self._usable.setdefault(endpoint, []).append(port)
        return port

    def add_member(self, member: int) -> Port:
        """Return the port of a new link to another member, and ask it for the callees that are missing."""
        port = Port(self.unsent, member, 0, "")
        self.ports[port] = None
        self.members[member] = port
        for path in self._searches.values():
            if not path.caller.member:
                port.send(packet(OPEN, path.id, path.request))
        return port

    def remove(self, port: Port) -> None:
        """Close the paths of a link that has ended. A repeat does nothing."""
        self.ports.pop(port, None)
        self.checks.pop(port, None)
        self._stop_using(port)
        if self.members.get(port.member) is port:
            del self.members[port.member]
            for other in self.ports:  # both members may have dialed
                if other.member == port.member:
                    self.members[port.member] = other
        reason = "a link between two members has ended" if port.member else "its process has disconnected"
        for path in list(port.paths.values()):
            self._close(path, reason)

    def _stop_using(self, port: Port) -> bool:
        """Send an endpoint's port no further ``Open``. Return whether it was usable."""
        usable = self._usable.get(port.endpoint, [])
        if port not in usable:
            return False
        usable.remove(port)
        if usable:
            # A member that resumes may greet the connection that its process has given up after the live one.
            self.endpoints[port.endpoint] = usable[-1]
        else:
            del self.endpoints[port.endpoint]
            del self._usable[port.endpoint]
        return True

    def stop(self) -> None:
        """Send the endpoints and the callers elsewhere. Open calls continue."""
        self.is_stopping = True
        for usable in self._usable.values():
            for port in usable:
                port.send(packet(LEAVE))
        for path in list(self.paths.values()):
            path.is_idle = False
            self._retire(path)

    @property
    def has_busy_paths(self) -> bool:
        """Whether a stop would interrupt more than idle streams."""
        return not all(path.is_idle for path in self.paths.values())

    def poll_busy_paths(self) -> None:
        """After ``stop``: ask the callers again whether only idle streams are left."""
        for path in list(self.paths.values()):
            if not path.is_idle and not path.caller.is_full:
                self._retire(path)

    def confirm(self, port: Port) -> None:
        """Respond to a ``CHECK``. This member has served a linearizable read since it arrived."""
        if port in self.ports and not port.is_full:
            port.send(packet(CHECKED))

    def tick(self) -> list[Port]:
        """Call this every ``PING_SECONDS``. Return the silent ports, whose links the driver must close."""
        self._check_changed_permissions()
        self._check_tokens()  # a logout and an expiry change no permission
        for path in list(self._searches.values()):
            path.waited_seconds += PING_SECONDS
            if path.waited_seconds > SILENCE_SECONDS:
                self._close(path, "its process does not respond")
        return [port for port in self.ports if not port.tick(PING_SECONDS)]

    # Open calls.

    def poll_endpoints(self) -> None:
        """Forget the reports, and request a new one from each endpoint."""
        for port in self.endpoints.values():
            port.report = None
            if not port.is_full:
                port.send(packet(POLL))

    def reported_calls(self) -> list[EndpointCalls]:
        """Return the responses to the last poll."""
        return [
            EndpointCalls(port.endpoint, port.report, port.is_stranger and self._auth().enabled)
            for port in self.endpoints.values()
            if port.report is not None and port.report.process
        ]

    # Packets.

    def receive(self, port: Port, data: bytes) -> None:
        """Handle bytes from a link. After a ``ProtocolError``, close its connection."""
        self._check_changed_permissions()
        for received in port.split(data):
            size, kind, circuit = HEADER.unpack_from(received)
            path = self.paths.get(circuit)
            if path is None or path.callee is None:
                self._on_control(port, kind, circuit, received)
            elif kind == TO_CALLEE and port is path.caller and not path.callee.is_full:
                path.delivered += 1
                path.callee.send(received)
                self.forwarded_packets += 1
                self.forwarded_bytes += size
            elif kind == TO_CALLER and port is path.callee and not path.caller.is_full:
                path.caller.send(received)
                self.forwarded_packets += 1
                self.forwarded_bytes += size
            else:
                self._on_control(port, kind, circuit, received)

    def _on_control(self, port: Port, kind: int, circuit: int, data: bytes) -> None:
        """Handle a packet that is not just forwarded. One for an unknown path has crossed its closing."""
        path = self.paths.get(circuit)
        if kind == OPEN:
            self._on_open(port, circuit, body_of(data, Open))
        elif kind == ACCEPT:
            self._on_accept(port, circuit, body_of(data, Accept))
        elif kind == LEAVE and not port.member:
            self._on_leave(port)
        elif kind == CHECK and not port.member:
            self.checks[port] = None
        elif kind == IDLE and path is not None and port is path.caller:
            self._on_idle(path)
        elif kind == REPORT and not port.member:
            port.report = body_of(data, Report)
        elif kind == RETIRE and not port.member and path is not None and port is path.caller:
            pass  # only the caller's member retires a circuit at its callee
        elif path is not None and port is path.caller and kind in (TO_CALLEE, HANG_UP, REDACT, RETIRE):
            self._from_caller(path, kind)
        elif path is not None and port is path.callee and kind in (TO_CALLER, RESET, RETIRE):
            self._from_callee(path, kind, data)
        elif path is not None and path.callee is None and port.member and kind == RESET:
            self._forget(path)  # the callee's member has refused it
            path.caller.send(data)

    def _from_caller(self, path: _Path, kind: int) -> None:
        if kind == HANG_UP:
            self._forget(path)
        if path.callee is None:
            return
        if kind == TO_CALLEE:
            self._overflow(path)
        elif not path.callee.is_full or kind == HANG_UP:
            path.callee.send(packet(kind, path.id, Close() if kind == HANG_UP else None))
        else:
            self._overflow(path)

    def _from_callee(self, path: _Path, kind: int, data: bytes) -> None:
        if kind == RESET:
            close = body_of(data, Close)
            self._forget(path)
            # Only the caller's own member may tell it that its credentials are insufficient.
            # A longer reason could make the next member close its link.
            passed_on = Close(Cause.LOST, close.reason[:_REASON_CHARACTERS_MAX], close.delivered)
            path.caller.send(packet(RESET, path.id, passed_on))
        elif path.caller.is_full:
            self._overflow(path)
        else:
            path.caller.send(packet(RETIRE, path.id))

    def _on_idle(self, path: _Path) -> None:
        path.is_idle = True
        if path.callee is not None and path.callee.member and not path.callee.is_full:
            path.callee.send(packet(IDLE, path.id))

    def _overflow(self, path: _Path) -> None:
        self.overflows += 1
        self._close(path, "a member has no memory for the packets that one of the two does not read")

    def _on_leave(self, port: Port) -> None:
        if self._stop_using(port):
            for path in list(port.paths.values()):
                self._retire(path)

    def _retire(self, path: _Path, reason: str = "a member on the way is stopping") -> None:
        if path.callee is None:
            self._close(path, reason)
        else:
            path.caller.send(packet(RETIRE, path.id))

    # Opening and closing.

    def _on_open(self, port: Port, circuit: int, request: Open) -> None:
        if "/" in request.service or not 1 <= len(request.service) <= _SERVICE_CHARACTERS_MAX:
            raise ProtocolError(f"no class has the name {request.service!r:.100}")
        path = self.paths.get(circuit)
        is_repeat = path is not None
        # With its first ``Open``, an endpoint asks only the members that its own member can reach.
        hops = min(request.hops, 1) if port.member else 1 + is_repeat
        target = self.endpoints.get(request.endpoint)
        if self.is_stopping or port.is_full or (target is None and hops <= 0):
            return
        if path is None:
            path = self._new_path(port, circuit, request)
        if path is None or path.caller is not port or path.callee is not None:
            return
        target = self.endpoints.get(path.request.endpoint)
        if target is not None and not target.is_full:
            target.send(packet(OPEN, circuit, path.request))
        # An endpoint that does not respond may have moved, before its link here has timed out.
        if hops > 0 and (target is None or is_repeat):
            passed_on = packet(OPEN, circuit, replace(path.request, hops=hops - 1))
            for member, other in self.members.items():
                if member != port.member and not other.is_full:
                    other.send(passed_on)

    def _new_path(self, port: Port, circuit: int, request: Open) -> _Path | None:
        """Record a path that waits for its callee. Return None if its caller is refused."""
        if port.member and len(self._searches) >= SEARCHES_MAX:
            return None
        path = _Path(circuit, replace(request, token="", hops=0), port)
        self.paths[circuit] = self._searches[circuit] = port.paths[circuit] = path
        if not port.member:
            port.token = request.token
            path.caller_credentials = _Credentials()
            path.request = replace(path.request, may_read=True)
            if len(port.paths) > CIRCUITS_MAX:
                self._close(path, f"this process already has {CIRCUITS_MAX:,} circuits")
            else:
                self._check_caller(path, path.caller_credentials)
        return self.paths.get(circuit)

    def _on_accept(self, port: Port, circuit: int, accept: Accept) -> None:
        path = self._searches.get(circuit)
        if path is None or not path.may_accept(port, accept):
            if not port.is_full:
                port.send(packet(HANG_UP, circuit, Close()))
            return
        del self._searches[circuit]
        path.callee = port
        port.paths[circuit] = path
        if not port.member:
            port.token = accept.token
            path.callee_credentials = _Credentials()
            self._check_callee(path, path.callee_credentials)
        if circuit in self.paths:
            port.packet_bytes_max = path.caller.packet_bytes_max = PACKET_BYTES_MAX
            path.caller.send(packet(ACCEPT, circuit, Accept(accept.service, next_member=port.member)))
            if not path.request.may_read:  # the permission may have been lost since ``Open`` was passed on
                port.send(packet(REDACT, circuit))

    def _forget(self, path: _Path) -> None:
        del self.paths[path.id]
        del path.caller.paths[path.id]
        if path.callee is None:
            del self._searches[path.id]
        else:
            del path.callee.paths[path.id]

    def _close(
        self, path: _Path, reason: str, *, for_caller: Cause = Cause.LOST, for_callee: Cause = Cause.LOST
    ) -> None:
        """Forget a path, and tell both ends."""
        self._forget(path)
        if path.callee is not None:
            path.callee.send(packet(HANG_UP, path.id, Close(for_callee)))
        elif path.caller.member:
            return  # this member was only asked, and another one may still find the callee
        path.caller.send(packet(RESET, path.id, Close(for_caller, reason, path.delivered)))

    # Permissions.

    def _check_changed_permissions(self) -> None:
        revision = self._auth().active_revision
        if revision == self._checked_revision:
            return
        self._checked_revision = revision
        for path in list(self.paths.values()):
            if path.caller_credentials is not None:
                self._check_caller(path, path.caller_credentials)
            if path.callee_credentials is not None and path.id in self.paths:
                self._check_callee(path, path.callee_credentials)
        self._check_tokens()

    def _check_tokens(self) -> None:
        """Let no further call start on the paths whose caller or callee has an invalid token."""
        if not self._auth().enabled:
            return
        identify = cache(self._identify)  # the paths of an endpoint share their token
        for path in list(self.paths.values()):
            for port, end in ((path.caller, path.caller_credentials), (path.callee, path.callee_credentials)):
                if port is None or end is None or end.has_ended:
                    continue
                if identify(port.token, port.common_name) != end.user:
                    end.has_ended = True
                    self._retire(path, "its login has ended")
                    if path.callee is not None:
                        path.callee.send(packet(RETIRE, path.id))  # the caller may not obey

    def _check_caller(self, path: _Path, credentials: _Credentials) -> None:
        """Close a path whose caller may not call. Keep the details of errors from one that may not read."""
        calls = call_prefix(path.request.service)
        keys = service_prefix(path.request.service)
        cause = self._refusal(credentials, path.caller, (calls, WRITE), (keys, READ))
        if cause is not None:
            needs = f"write permission on {calls.decode()}, and read permission on {keys.decode()}"
            self._close(path, f"a call needs {_login_if(cause)}{needs}", for_caller=cause)
            return
        may_read = self._refusal(credentials, path.caller, (calls, READ)) is None
        if path.request.may_read and not may_read:
            path.request = replace(path.request, may_read=False)
            if path.callee is not None:
                path.callee.send(packet(REDACT, path.id))
        elif may_read and not path.request.may_read:
            self._retire(path)  # the next circuit has the permission

    def _check_callee(self, path: _Path, credentials: _Credentials) -> None:
        """Close a path whose callee may not serve."""
        assert path.callee is not None
        keys = service_prefix(path.request.service)
        cause = self._refusal(credentials, path.callee, (keys, READ), (keys, WRITE))
        if cause is not None:
            reason = f"its process needs {_login_if(cause)}read and write permission on {keys.decode()}"
            self._close(path, reason, for_callee=cause)

    def _refusal(self, credentials: _Credentials, port: Port, *needs: tuple[bytes, int]) -> Cause | None:
        """Return why an end lacks one of ``needs``, each a prefix and a permission; None if it has all."""
        auth = self._auth()
        if not auth.enabled:
            return None
        if not credentials.user:
            user = self._identify(port.token, port.common_name)
            if not user:
                return Cause.LOST if user is None else Cause.UNAUTHENTICATED
            credentials.user = user
        if all(auth.permits(credentials.user, prefix, end_of(prefix), kind) for prefix, kind in needs):
            return None
        return Cause.DENIED


def _login_if(cause: Cause) -> str:
    """Return the words that precede the permissions in the reason of a refusal."""
    return "" if cause is Cause.DENIED else "a valid login, with "
