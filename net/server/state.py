"""What the connections of a server share, and what they count."""

from __future__ import annotations

import trio

from tercet.core.wire.http2.request_head import Route

from ..world import World
from .call import Methods
from .grpc.flush import Flusher
from .limits import ServerLimits

__all__ = ["ServerState"]


class ServerState:
    """The part of ``ClientServer`` that its connections know.

    Args:
        world: the member's ports.
        methods: the services.
        limits: see ``ServerLimits``.
    """

    def __init__(self, world: World, methods: Methods, limits: ServerLimits) -> None:
        self.world = world
        self.limits = limits
        self.flusher = Flusher()
        self.routes: dict[str, Route] = {}
        for path, unary in methods.unary.items():
            self.routes[path] = Route(streaming=False, handler=unary)
        for path, stream in methods.stream.items():
            self.routes[path] = Route(streaming=True, handler=stream)
        #: Bytes of all HTTP/2 connections so far.
        self.received_bytes = 0
        self.sent_bytes = 0
        self._sweep_wanted = trio.lowlevel.ParkingLot()

    def want_sweep(self) -> None:
        """Some request has a deadline: the sweep must be awake."""
        self._sweep_wanted.unpark_all()
