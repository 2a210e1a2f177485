"""State and counters shared by the connections of a server."""

from __future__ import annotations

from math import inf

from tercet.core.wire.http2.request_head import Route

from ..common.call import Methods
from ..common.wakeup import Waker
from ..common.work_budget import WorkBudget
from ..world import World
from .grpc.durations import CallDurations
from .grpc.flush import Flusher
from .limits import ServerLimits
from .traffic.monitor import traffic_of


class ServerState:
    """The part of ``ClientServer`` that its connections use."""

    def __init__(
        self,
        world: World,
        methods: Methods,
        limits: ServerLimits,
        durations: CallDurations | None,
        flusher: Flusher,
    ) -> None:
        """Build the table of routes from the handlers.

        Args:
            world: The member's I/O interfaces.
            methods: The RPC handlers.
            durations: Records the durations of the calls. If None, the server has its own.
        """
        self.world = world
        self.limits = limits
        self.flusher = flusher
        self.is_authenticated = methods.is_authenticated
        self.durations = durations or CallDurations(world)
        #: None in a proxy.
        self.traffic = traffic_of(methods)
        self.routes: dict[str, Route] = {}
        for path, unary in methods.unary.items():
            self.routes[path] = Route(streaming=False, handler=unary)
        for path, stream in methods.stream.items():
            self.routes[path] = Route(streaming=True, handler=stream)
        #: Totals over all HTTP/2 connections.
        self.received_bytes = 0
        self.sent_bytes = 0
        #: For starting calls. Each read renews it, and the connections with deferred calls share it.
        self.dispatch_budget = WorkBudget(world.clock.monotonic)
        self._next_deadline = inf  # no later than the earliest deadline of any request
        self._sweep_wanted = Waker()

    def request_sweep(self, deadline: float) -> None:
        """Make sure that requests are checked for expiry at ``deadline``, in monotonic seconds."""
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            self._sweep_wanted.wake()
