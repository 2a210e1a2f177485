"""The pool of baselines: the runs at whose requests a search aims its faults.

A passing run becomes a baseline if it shows a new request, or a new order of two conflicting writes. In the
first run, every request is new. An attempt adds its faults to the plan of its baseline, so it repeats that
run up to the request, and is replayed and shrunk like any other plan.

Coverage-guided fuzzers keep their inputs by the same rule. Pairs of consecutive accesses as a measure of
interleavings are from Xu et al., "Krace: Data Race Fuzzing for Kernel File Systems", IEEE S&P 2020.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable
from typing import Final

from ..testbed.sent_requests import Effect, RequestKey, SentRequest
from .budget import Shard
from .call_faults import SILENT_DEATH, calls_to_spared_hosts
from .fault_lengths import FaultLengths
from .fault_points import Attempt, FaultPoint, fault_points
from .point_coverage import PointCoverage
from .request_faults import RequestFaults, group_equal_requests
from .runs import SimulationResult

#: The pool takes no further run once it knows this many requests, and no further order after as many orders.
_KNOWN_MAX: Final = 2000
#: A takeover may do harm after a kill, but not after a pause. So a request is new after this many causes.
_CAUSES_MAX: Final = 3
_FAULTS_BEFORE_ORDER_MAX: Final = 1  # almost every run with more faults has a new order


class BaselinePool:
    """Plans the attempts with these ``kinds`` of fault at each baseline, and reports them to ``coverage``.

    Args:
        power_cut: See ``RequestFaults``.
        sets_deaths_aside: Whether the silent deaths go to ``silent_deaths`` instead of ``at_requests``.
    """

    def __init__(
        self,
        kinds: Collection[str],
        lengths: FaultLengths,
        coverage: PointCoverage,
        power_cut: str | None = None,
        *,
        sets_deaths_aside: bool = False,
    ) -> None:
        self._sets_deaths_aside = sets_deaths_aside
        self._power_cut = power_cut
        self._kinds = kinds
        self._lengths = lengths
        self._coverage = coverage
        #: The attempts that are left, each queue with the most promising one first.
        self.at_requests: list[Attempt] = []
        self.at_orders: list[Attempt] = []
        self.silent_deaths: list[Attempt] = []
        #: For each known order, the fewest faults that have preceded it.
        self.orders: dict[Hashable, int] = {}
        #: For each known request, its *causes*: the kinds of the faults before it in each of its baselines.
        self._causes: dict[RequestKey, list[tuple[str, ...]]] = {}
        self._keys_without_results: set[RequestKey] = set()

    def add(self, run: SimulationResult, shard: Shard) -> None:
        """Plan attempts at whatever is new in a passing run. ``shard`` selects among those at requests."""
        if self._coverage.request_count >= _KNOWN_MAX:
            self._coverage.lacks_requests = True
            return
        all_points = [*fault_points(run, run.hosts), *calls_to_spared_hosts(run)]
        all_points.sort(key=lambda point: point.position)
        points = {
            point.request: point
            for point in all_points
            if point.request is not None and not self._only_lacks_result(point.request)
        }
        self._keys_without_results.update(key.without_results() for key in {sent.key for sent in points})
        active = {request: point for request, point in points.items() if point.io.at <= run.active_seconds}
        faults = RequestFaults(run, self._kinds, self._lengths, self._power_cut)
        if len(self.orders) < _KNOWN_MAX:
            reordered = self._record_orders(run, active, faults)
            if self._causes:  # otherwise all of these requests are new, and get their faults below
                self._enqueue(self.at_orders, list(faults.plan_in_new_order(reordered)))

        attempts: list[Attempt] = []
        for key, group in self._record_requests(list(active.values()), faults):
            self._coverage.add_requests(group, run.hosts)
            attempts += faults.plan_at_request(group, earlier_baselines=len(self._causes[key]) - 1)
        # The shards get equal shares of each rank.
        attempts.sort(key=lambda attempt: attempt.priority)
        if self._sets_deaths_aside:
            deaths = [attempt for attempt in attempts if attempt.name == SILENT_DEATH]
            self._enqueue(self.silent_deaths, shard.share_of(deaths))
            attempts = [attempt for attempt in attempts if attempt.name != SILENT_DEATH]
        self._enqueue(self.at_requests, shard.share_of(attempts))
        after_healing = [point for request, point in points.items() if request.key not in self._causes]
        self._coverage.add_requests_after_healing(after_healing)

    def _only_lacks_result(self, request: SentRequest) -> bool:
        """Return whether a known request looks new, because a fault has prevented its reply."""
        is_unknown = request.reply is None and request.key not in self._causes
        return is_unknown and request.key.without_results() in self._keys_without_results

    def _enqueue(self, queue: list[Attempt], attempts: list[Attempt]) -> None:
        self._coverage.add_planned(attempts)
        if attempts:
            queue += attempts
            queue.sort(key=lambda attempt: attempt.priority)

    def _record_requests(
        self, points: list[FaultPoint], faults: RequestFaults
    ) -> list[tuple[RequestKey, list[FaultPoint]]]:
        """Return the points of each request that is new, or has a new cause with no more faults."""
        new_groups = []
        for key, group in group_equal_requests(points).items():
            cause = faults.kinds_before(group[0])
            causes = self._causes.setdefault(key, [])
            causes[:] = [known for known in causes if len(known) <= len(cause)]
            is_simplest = all(len(known) == len(cause) for known in causes)
            if is_simplest and cause not in causes and len(causes) < _CAUSES_MAX:
                causes.append(cause)
                new_groups.append((key, group))
        return new_groups

    def _record_orders(
        self, run: SimulationResult, points: dict[SentRequest, FaultPoint], faults: RequestFaults
    ) -> list[FaultPoint]:
        """Return the writes in a new order, and the next change of each sender, such as its COMMIT."""
        writes = [request for request in points if request.effect in (Effect.CHANGE, Effect.UNCOMMITTED)]
        writes.sort(key=lambda write: write.reply or write.last_send)  # as the servers have executed them
        latest_by_server: dict[str, SentRequest] = {}
        hosts_in_new_order: set[str] = set()
        reordered = []
        for write in writes:
            io = points[write].io
            if io.host in hosts_in_new_order and write.effect is Effect.CHANGE:
                hosts_in_new_order.remove(io.host)
                reordered.append(write)
            server = "the cluster" if run.has_members and io.peer not in run.servers else io.peer
            previous = latest_by_server.get(server, write)
            latest_by_server[server] = write
            previous_host = points[previous].io.host
            # Two writes of one host conflict only if both are in flight at once.
            if previous is write or (previous_host == io.host and (previous.reply or 0) < write.first_send):
                continue
            order = (previous_host, previous.key, io.host, write.key)
            fault_count = len(faults.kinds_before(points[write]))
            if fault_count < self.orders.get(order, _FAULTS_BEFORE_ORDER_MAX + 1):
                self.orders[order] = fault_count
                hosts_in_new_order |= {previous_host, io.host}
                reordered += [previous, write]
        return [points[write] for write in dict.fromkeys(reordered)]
