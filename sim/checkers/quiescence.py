"""Check that a healed cluster without clients has no work left.

Every member follows one leader and has its whole log. Every transfer, configuration change and compaction has
ended. Every counter, queue and lock in ``PENDING_WORK`` is zero, empty or free, nothing is overdue, and only
background tasks remain. No request follows that could repair a stall, so each must end by itself.

The components declare and report their work themselves, as ``net.common.work`` describes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sized
from errno import ETIMEDOUT
from operator import attrgetter
from typing import Final, NamedTuple

import trio

from tercet.core.raft.progress import ProgressState
from tercet.core.raft.state import RaftState
from tercet.net.common.work import WorkReport
from tercet.net.member import RunningMember

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Discrepancy, Violation
from ..world.connection import Endpoint
from .components import TaskMethod, is_running, object_id, tasks_of

_LISTED_MAX: Final = 8  # items in the detail of a violation
_STORAGE: Final = ObjectId.component(Component.STORAGE)

_CAUGHT_UP: Final = "followers catch up"
_NO_WORK: Final = "no work remains"


class _Item(NamedTuple):
    """Identifies a piece of unfinished work."""

    rule: str  # the property that it violates if it never ends
    host: str
    name: str


class _Unfinished(NamedTuple):
    """The state of an ``_Item`` at the last poll."""

    since: float  # in virtual seconds
    value: object
    objects: tuple[ObjectId, ...]


class Leftovers(WorkReport):
    """The work that a running member has now, but would not have if it were idle."""

    expects_idle = True

    def __init__(self, member: RunningMember) -> None:
        """Inspect the declared attributes, the reports and the tasks."""
        #: The amount and the objects of each piece of work, by its name.
        self.by_name: dict[str, tuple[object, tuple[ObjectId, ...]]] = {}
        components = member.components()
        for component in components:
            self._add_attributes(component)
            if hasattr(component, "report_work"):
                component.report_work(self)
        methods = [TaskMethod(task) for task in tasks_of(member)]
        counts = Counter(method.name for method in methods)
        for method in methods:
            if not method.is_background(components) and not method.is_optional:
                self.leftover(method.owner, f"the number of tasks in {method.name}", counts[method.name])

    def leftover(self, owner: object, what: str, amount: object, about: object = None) -> None:
        """Record the work, if there is any."""
        if amount:
            objects = (object_id(about), object_id(owner)) if about is not None else (object_id(owner),)
            self.by_name[what] = (amount, objects)

    def _add_attributes(self, owner: object) -> None:
        for name in getattr(owner, "PENDING_WORK", ()):
            value = attrgetter(name)(owner)
            self.leftover(owner, f"{type(owner).__name__}.{name}", _amount_of_work(value))
            self._add_attributes(value)  # a container such as ``Shares`` has counters of its own


class QuiescenceChecker:
    """Polled after healing, once all clients have stopped."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # The work that the last poll has found.
        self._unfinished: dict[_Item, _Unfinished] = {}
        # By host: ``Committer.compaction_progress`` at the last poll.
        self._compaction_progress: dict[str, tuple[int, ...]] = {}

    def poll(self) -> bool:
        """Inspect all members, and return whether no work is left.

        Each item of work keeps the time at which a poll first found it, for ``violation``.
        """
        now = self._cluster.sim.now
        earlier = self._unfinished
        self._unfinished = {}
        for host in self._cluster.names:
            is_compacting = self._has_compaction_advanced(host)
            for item, value, objects in self._inspect(host):
                # With small knobs, a compaction removes 100 records a second, and a commit cleans one of
                # thousands of chunks. Each such step restarts the wait of the storage's work.
                has_advanced = is_compacting and objects == (_STORAGE,)
                since = earlier[item].since if item in earlier and not has_advanced else now
                self._unfinished[item] = _Unfinished(since, value, objects)
        return not self._unfinished

    def _has_compaction_advanced(self, name: str) -> bool:
        """Return whether a member's physical compaction has made progress since the last call."""
        member = self._member(name)
        if member is None:
            return False
        progress = member.parts.committer.compaction_progress
        earlier = self._compaction_progress.get(name, progress)
        self._compaction_progress[name] = progress
        return any(new > old for new, old in zip(progress, earlier, strict=True))

    def violation(self, seconds: float) -> Violation | None:
        """Describe the work that every poll of the last ``seconds`` has found, or return None.

        Other work is not reported, because periodic tasks, such as the corruption check, begin at any time.
        """
        cutoff = self._cluster.sim.now - seconds
        stuck = sorted(item for item, unfinished in self._unfinished.items() if unfinished.since <= cutoff)
        if not stuck:
            return None
        # A violation has one property and one host, so it lists only the items that share those of the first.
        rule = stuck[0].rule
        host = stuck[0].host
        reported = [item for item in stuck if item.rule == rule and item.host == host]
        texts = [f"{item.name} is {self._unfinished[item].value}" for item in reported]
        oldest = min(reported, key=lambda item: self._unfinished[item].since)
        since = self._unfinished[oldest].since
        objects = [about for item in reported for about in self._unfinished[item].objects]
        if rule == _NO_WORK and self._cluster.replicas[host].machine.purging:
            objects.append(ObjectId.component(Component.COMPACTION))
        discrepancy = Discrepancy(
            ", ".join(texts[:_LISTED_MAX]),
            tuple(dict.fromkeys(objects)),
            expected="all work ends without a further request",
            seen=f"{oldest.name} has been unfinished in every poll since {since:.3f} s",
        )
        return discrepancy.violation(Checker.LIVENESS, rule, host)

    def end_half_open_connections(self) -> None:
        """Fail the connections of clients that vanished without a FIN, as keepalive would after minutes."""
        for name in self._cluster.names:
            for socket in self._connections_of(name):
                client = socket.other_end
                is_member = client.process.host.name in self._cluster.names
                if client.gone and not is_member and not socket.peer_has_finished:
                    socket.fail(ETIMEDOUT)

    def _connections_of(self, name: str) -> list[Endpoint]:
        process = self._cluster.sim.hosts[name].process
        resources = () if process is None else process.resources.values()
        return [resource for resource in resources if isinstance(resource, Endpoint)]

    def _inspect(self, host: str) -> Iterator[tuple[_Item, object, tuple[ObjectId, ...]]]:
        """Yield each item of a member that is not at rest, with its value and its objects for the report."""
        member = self._member(host)
        if member is None:  # its storage decides whether it starts
            yield _Item("availability", host, "the member"), "not running", (_STORAGE,)
            return
        states = [other.replica.state for other in self._cluster.members.values() if is_running(other)]
        first_missing = ObjectId.entry(min(state.applied_index for state in states) + 1)
        replication = ObjectId.component(Component.REPLICATION)
        for name, value in self._replication_lag(host, member.replica.state):
            yield _Item(_CAUGHT_UP, host, name), value, (first_missing, replication)
        leftovers = Leftovers(member)
        closed = sum(socket.peer_has_finished for socket in self._connections_of(host))
        leftovers.leftover(member, "the number of open connections that the other end has closed", closed)
        for name, (amount, objects) in leftovers.by_name.items():
            yield _Item(_NO_WORK, host, name), amount, objects

    def _member(self, name: str) -> RunningMember | None:
        """Return the member on a host, or None if it is not running."""
        member = self._cluster.members.get(name)
        return member if member is not None and is_running(member) else None

    def _replication_lag(self, name: str, state: RaftState) -> Iterator[tuple[str, object]]:
        """Yield the name and the value of each part of a member's Raft state that lags behind the leader."""
        leader_name = self._cluster.leader()
        if leader_name is None:
            yield "the leader", "missing"
            return
        leader = self._cluster.states[leader_name]
        last_index = leader.log.last_index
        if (state.current_term, state.leader_id) != (leader.current_term, leader.config.node_id):
            yield "its leader", f"{state.leader_id} in term {state.current_term}, not {leader_name}"
        for index in ("log.last_index", "persisted_index", "commit_index", "applied_index"):
            if attrgetter(index)(state) != last_index:
                yield index, f"{attrgetter(index)(state)} of {last_index}"
        if state.installing is not None:
            yield "the snapshot being installed", state.installing.meta.index
        if state.configuration != leader.configuration or state.configuration.outgoing:
            yield "the configuration", state.configuration
        if name == leader_name:
            yield from _work_of_leader(state)


def _work_of_leader(state: RaftState) -> Iterator[tuple[str, object]]:
    """Yield the name and the value of each piece of work that a leader has for its followers or clients."""
    leadership = state.leadership
    assert leadership is not None
    for field in ("transfer_target", "uncommitted_bytes", "reads"):
        if amount := _amount_of_work(getattr(leadership, field)):
            yield f"Leadership.{field}", amount
    if leadership.pending_conf_index > state.applied_index:
        yield "Leadership.pending_conf_index", leadership.pending_conf_index
    for peer in leadership.progress:
        if peer.state != ProgressState.REPLICATE:
            yield f"the state of {peer.node_id}", ProgressState(peer.state).name
        if peer.is_paused:
            yield f"the replication to {peer.node_id}", "paused"
        if peer.match_index != state.log.last_index:
            yield f"the match index of {peer.node_id}", f"{peer.match_index} of {state.log.last_index}"
        if peer.inflight or peer.inflight_bytes:
            yield f"the window of {peer.node_id}", f"{peer.inflight} with the sizes {peer.inflight_bytes}"


def _amount_of_work(value: object) -> object:
    """Return how much work an attribute holds. The result is false if there is none."""
    if isinstance(value, int | float):
        return value
    if isinstance(value, Counter):
        return {key: count for key, count in value.items() if count}
    if isinstance(value, Sized):
        return len(value)
    if isinstance(value, trio.Lock):
        return "locked" if value.locked() else ""
    if isinstance(value, trio.CapacityLimiter):
        return value.borrowed_tokens
    if isinstance(value, trio.Semaphore):
        assert value.max_value is not None, "the slots in use are unknown without a maximum"
        return value.max_value - value.value
    return "set" if value else ""
