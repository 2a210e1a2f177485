"""Speculative execution: several fork servers make the runs that a search expects to need.

A run depends only on its plan, and the search takes the results in its own order. So the number of workers
changes neither the runs that count nor the first failure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from ...search.plan import TestPlan
from .fork_server import ForkServer, Response, wait_for_responses

_RESPONSES_MAX: Final = 128  # a search never takes the response to a wrong prediction


class Workers:
    """A pool of fork servers, each started on demand. If one exits, the methods raise ``ForkServerFailed``.

    Args:
        request_for: Returns the request that runs a plan.
        set_up_plan: Each server runs this plan first, unless it is None.
    """

    def __init__(
        self,
        servers: list[ForkServer],
        request_for: Callable[[TestPlan], object],
        set_up_plan: TestPlan | None,
    ) -> None:
        self.servers = servers
        self._request_for = request_for
        self._set_up_plan = set_up_plan
        self._running: dict[ForkServer, TestPlan] = {}
        #: The finished runs, the oldest first. The caller removes those that it has used.
        self.responses: dict[TestPlan, Response] = {}

    def has_started(self, plan: TestPlan) -> bool:
        """Return whether a plan is running or has a response."""
        return plan in self.responses or plan in self._running.values()

    def start(self, plans: Iterable[TestPlan]) -> None:
        """Collect the finished runs, and give the first plans that have not started to the idle servers."""
        for server in wait_for_responses(self._running, seconds=0):
            self.responses[self._running.pop(server)] = server.receive()
            if len(self.responses) > _RESPONSES_MAX:
                del self.responses[next(iter(self.responses))]
        idle_servers = [server for server in self.servers if server not in self._running]
        new_plans = (plan for plan in plans if not self.has_started(plan))
        for server, plan in zip(idle_servers, new_plans, strict=False):
            self._running[server] = plan
            if self._set_up_plan is not None and not server.is_set_up:
                self._running[server] = self._set_up_plan
                server.is_set_up = True
            server.send(self._request_for(self._running[server]))

    def run(self, plan: TestPlan, later_plans: list[TestPlan], on_wait: Callable[[str], None]) -> Response:
        """Return the response for ``plan``, and keep the other servers busy with ``later_plans``."""
        while True:
            self.start([plan, *later_plans])
            if plan in self.responses:
                return self.responses[plan]
            wait_for_responses(self._running)
            on_wait("".join(server.status() for server, running in self._running.items() if running == plan))

    def close(self) -> None:
        """Abandon the runs in progress, and wait until all processes are gone."""
        for server in self.servers:
            server.disconnect()
        for server in self.servers:
            server.close()
