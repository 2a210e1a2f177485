"""The checkers that observe every step of a run, grouped by history.

Each founding, restore or forced recovery begins the history of another replicated log. A run can have
several, also with equal cluster and member IDs. ``Checkers._history_for`` assigns each start to one.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from msgspec.structs import replace

from tercet.core.incarnation import Incarnation
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Message, Receive
from tercet.net.background.lease_expiry import LeaseExpirer
from tercet.net.member import RunningMember
from tercet.net.membership.survivors import Survey
from tercet.net.replica.replica import Replica
from tercet.net.server.parts import MemberParts
from tercet.net.server.services import Services
from tercet.net.world import World

from ..cluster import Cluster, SimMember, StepListener
from ..common.violation import Violation
from ..faults.divergence import FalseAlarmChecker
from ..world.host import Process
from ..world.network import no_tap
from .driver_rules import DriverChecker
from .durability import DurabilityChecker, MessageTap
from .evaluation import EvaluationChecker
from .lease_holders import LeaseHolderChecker
from .lease_timing import LeaseTimingChecker
from .liveness import LivenessChecker
from .pending_work import PendingWorkChecker
from .raft_probes import ProbeStep, RuleChecker
from .rejections import RejectionChecker
from .replay import Replay
from .response_memory import ResponseMemoryChecker
from .restart import RestartChecker
from .safety import SafetyChecker
from .serving import ServingChecker
from .shared_limits import SharedLimitsChecker
from .state import StateChecker

_RECENT_MESSAGES = 64  # of each member


class _History:
    """The checkers of one history, which begins with the data of ``first``."""

    def __init__(self, cluster: Cluster, first: SimMember, *, probes: bool, hypothetical: bool) -> None:
        """Create the checkers. Each member must call ``on_step``, and ``attach`` once it listens."""
        sim = cluster.sim
        self.cluster_id = first.cluster_id
        self.base_index = first.state.log.base_index
        #: The latest start of each member, by name.
        self.members: dict[str, SimMember] = {}
        #: The hashes of messages, by sender. They may arrive after it has begun another history.
        self.recently_sent: dict[int, deque[int]] = defaultdict(lambda: deque(maxlen=_RECENT_MESSAGES))
        #: False once the test has broken the assumptions of Raft.
        self.is_checked = True
        # The checkers look up a member's components on each use, because a restart replaces them.
        self._running: dict[str, RunningMember] = {}
        self._nodes: dict[str, Replica] = {}
        self._parts: dict[str, MemberParts] = {}
        self._expirers: dict[str, LeaseExpirer] = {}
        self.safety = SafetyChecker(sim, may_be_restored=True, hypothetical=hypothetical)
        self.replay = Replay()  # collects the committed log, which several checkers replay at the end
        self.durability = DurabilityChecker(sim, self.members, hypothetical=hypothetical)
        self._hypothetical = hypothetical  # whether to recover copies of the disks
        self.rules = RuleChecker(sim.seed, probes=probes and hypothetical)
        self._state = StateChecker(sim, self.replay)
        self._restart = RestartChecker(sim, self.members, self.durability, self.replay)
        self.evaluation = EvaluationChecker(sim, self.replay, hypothetical=hypothetical)
        self.driver = DriverChecker(sim, self._nodes.get)
        self._pending_work = PendingWorkChecker(sim)
        self._highest_applied_index = 0  # of any member
        self._final: list[Violation | None] | None = None  # the results at ``finish``
        # The checkers that are called after every step, besides ``safety``.
        self._step_checkers = (
            self.durability,
            self._state,
            self._restart,
            LivenessChecker(),
            self._pending_work,
            FalseAlarmChecker(self._nodes.get, lambda: cluster.has_other_clients),
            ServingChecker(self._parts.get),
            self.rules,
            self.driver,
            LeaseTimingChecker(lambda name: self._expirers[name] if self.members[name].replica else None),
            ResponseMemoryChecker(lambda: sim.now, self._running.get),
        )
        self._listeners: tuple[StepListener, ...] = (self.safety, self.replay, *self._step_checkers)
        self._sim = sim

    def has_voter(self, member_id: int) -> bool:
        return any(member_id in member.state.configuration.voters for member in self.members.values())

    def attach(self, member: SimMember, running: RunningMember) -> None:
        """Observe the components of a member that has just started."""
        name = member.name
        services = running.methods
        assert isinstance(services, Services)
        self._running[name] = running
        self._nodes[name] = running.replica
        self._parts[name] = running.parts
        self._expirers[name] = services.leases

        def is_alive() -> bool:
            return member.is_running and self._final is None

        self._state.attach(name, running.replica, services, is_alive)
        self.evaluation.attach(name, running.replica, services, is_alive)
        if self._hypothetical:
            self._restart.attach(name, running.parts.committer, is_alive)
        self._pending_work.attach(name, running)

    def on_step(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Check a step, and give the current time to a new violation that has none."""
        for listener in self._listeners:
            listener(name, event, effects, state)
        if state.applied_index > self._highest_applied_index:
            self._highest_applied_index = state.applied_index
        for checker in self._step_checkers:
            if checker.violation and checker.violation.seconds is None:
                checker.violation = replace(checker.violation, seconds=self._sim.now)

    def finish(self) -> None:
        """Replay the log, and compare it with what was observed. Afterward, only ``safety`` counts."""
        if self._final is None:
            difference = self.replay.run(self._highest_applied_index)
            self.evaluation.finish()
            self._final = self.results(difference)

    def results(self, of_replay: Violation | None = None) -> list[Violation | None]:
        """Return the first violation of each checker except ``safety``."""
        of_steps = [checker.violation for checker in self._step_checkers]
        return self._final or [*of_steps, of_replay, self.evaluation.violation]


class Checkers:
    """The checkers of one run. They observe every member that registers with ``cluster``.

    Args:
        note: Receives a host and a line for the timeline.
        probes: See ``RuleChecker``.
        hypothetical: False omits all checks of events that the run does not have, such as power cuts.
    """

    def __init__(
        self, cluster: Cluster, note: Callable[[str, str], object], *, probes: bool, hypothetical: bool
    ) -> None:
        """Create the checkers of the clients. Those of a history are created with its first member."""
        self._cluster = cluster
        self._note = note
        self._new_history = partial(_History, cluster, probes=probes, hypothetical=hypothetical)
        self._histories: list[_History] = []
        # The latest start of each member and its history, by cluster ID and member ID.
        self._latest: dict[tuple[int, int], tuple[SimMember, _History]] = {}
        # The hosts and IDs of the members whose data has had a forced recovery since their last start.
        self._forced: dict[tuple[str, int], bool] = {}
        # The incarnations that those recoveries have created. Data may move to another host before it starts.
        self._unstarted_incarnations: set[int] = set()
        self._rejections = RejectionChecker(cluster.sim)
        self._lease_holders = LeaseHolderChecker(cluster.sim)
        self._shared_limits = SharedLimitsChecker(cluster.sim)
        self._frozen = False
        cluster.on_registered.append(self._register)
        cluster.sim.network.tap = self._tap

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe all clients and members. The run must be inside this context manager."""
        recover = Survey.recover
        recovered = Incarnation.recovered

        async def observed_recover(survey: Survey, world: World) -> None:
            self._forced[world.name, survey.newest.report.member_id] = True
            await recover(survey, world)

        def observed_recovered(previous: Incarnation, new_id: int, now: float) -> Incarnation:
            self._unstarted_incarnations.add(new_id)
            return recovered(previous, new_id, now)

        with (
            patch.object(Incarnation, "recovered", observed_recovered),
            patch.object(Survey, "recover", observed_recover),
            self._rejections.observing(),
            self._lease_holders.observing(),
            self._shared_limits.observing(),
            DriverChecker.observing(lambda: [history.driver for history in self._histories]),
        ):
            yield

    def _history_for(self, member: SimMember) -> _History | None:
        """Return the history that a starting member continues, or None if it begins one."""
        was_forced_here = self._forced.pop((member.host.name, member.member_id), False)
        if was_forced_here or member.incarnation_id in self._unstarted_incarnations:
            self._unstarted_incarnations.discard(member.incarnation_id)
            return None
        histories = [history for history in self._histories if history.cluster_id == member.cluster_id]
        for history in reversed(histories):
            previous = history.members.get(member.name)
            if previous is not None and previous.member_id == member.member_id and previous.has_own_data:
                return history  # whatever it has forgotten is a violation
        if not histories:
            return None
        previous, earlier_history = self._latest.get((member.cluster_id, member.member_id), (None, None))
        if previous is not None and _has_all_data_of(member, previous):
            return earlier_history
        newest = histories[-1]
        if member.config.peers and previous is None and histories[0].has_voter(member.member_id):
            newest = histories[0]  # a founder may have its first start after a restore or a recovery
        for history in histories:  # a node can also join the original of a recovered cluster
            replicas = [other.replica for other in history.members.values() if other.replica is not None]
            if member.incarnation_id and any(
                replica.incarnation.id == member.incarnation_id for replica in replicas
            ):
                newest = history
        if earlier_history is newest:  # it was wiped, restored or cloned, and has kept its ID
            return None
        log = member.state.log
        if log.last_index and log.base_index != newest.base_index:
            if member.state.configuration.voters == (member.member_id,) and not member.incarnation_id:
                return None  # it was restored alone, and the snapshot has recorded the cluster ID
            self._stop_checking(newest, member, "starts with a log of unknown origin")
        return newest

    def _register(self, member: SimMember) -> None:
        """Subscribe the checkers of its history to a member."""
        history = self._history_for(member) or self._new_history(member)
        if history not in self._histories:
            self._histories.append(history)
            check_rejections = partial(self._rejections.on_replayed, history.replay, history.evaluation)
            history.replay.on_applied.append(check_rejections)
        history.members[member.name] = member
        self._latest[member.cluster_id, member.member_id] = (member, history)

        def on_step(name: str, event: object, effects: object, state: RaftState) -> None:
            if len(self._histories) > 1 and type(event) is Receive:
                _, of_sender = self._latest.get((member.cluster_id, event.message.sender), (None, history))
                if (
                    of_sender is not history
                    and hash(event.message) not in history.recently_sent[event.message.sender]
                ):
                    self._stop_checking(history, member, "receives a message from another incarnation")
            if history.is_checked:
                history.on_step(name, event, effects, state)

        def on_started(running: RunningMember) -> None:
            history.attach(member, running)
            self._shared_limits.attach(member.name, running.replica)

        member.listeners = (on_step, *member.listeners)
        member.on_started = on_started

    def _stop_checking(self, history: _History, member: SimMember, reason: str) -> None:
        if history.is_checked:
            history.finish()
            history.is_checked = False
            self._note(member.host.name, f"{reason}, so its cluster is no longer checked")

    def _tap(self, process: Process, port: int) -> MessageTap | None:
        """Return a tap for a connection to a peer port, or None for any other connection."""

        def on_sent(message: Message) -> None:
            for member, history in self._latest.values():
                if member.member_id == message.sender and member.process is process and history.is_checked:
                    history.recently_sent[message.sender].append(hash(message))
                    history.durability.on_sent(member.name, message)

        is_peer_port = any(port == peer_port for _, peer_port in self._cluster.peer_ports)
        return MessageTap(on_sent) if is_peer_port and self._cluster.is_observed else None

    def finish(self) -> None:
        """Replay the logs, and compare them with what was observed. Only the first call has an effect."""
        for history in self._histories:
            history.finish()

    @property
    def rounds(self) -> list[tuple[int, int]]:
        """When each confirmed ReadIndex round was requested and confirmed, in virtual ns."""
        return [times for history in self._histories for times in history.safety.rounds]

    @property
    def failed_probe(self) -> tuple[RaftState, list[ProbeStep]] | None:
        """See ``RuleChecker``."""
        return next(filter(None, (history.rules.failed_probe for history in self._histories)), None)

    @property
    def replayed_index(self) -> int:
        """The number of entries that ``finish`` has replayed so far."""
        return sum(history.replay.machine.applied_index for history in self._histories)

    @property
    def failed(self) -> bool:
        """Whether a checker has found a violation so far."""
        return not self._frozen and any(self._results())

    def freeze(self) -> bool:
        """Finish the checks, and return whether all have passed. If so, ignore later divergence.

        The drills that follow make members diverge on purpose.
        """
        self.finish()
        self._frozen = not self.failed
        return self._frozen

    def skip_members(self) -> None:
        """Do not follow the steps of any member. Call this before the run, which it does not change.

        The wrappers of ``observing`` stay. They are cheap, and their frames decide where threads that call a
        client are preempted.
        """
        self._cluster.on_registered.remove(self._register)
        self._cluster.sim.network.tap = no_tap

    def detach(self) -> None:
        """Observe the members no longer, so that they may contradict their past. Call ``freeze`` first."""
        self._cluster.stop_observing()
        self._cluster.on_registered.remove(self._register)
        for host in self._cluster.sim.hosts.values():
            host.disk.on_namespace_change = None

    def violations(self) -> list[Violation]:
        """Return the first violation of each checker. Call this after ``finish``."""
        for history in self._histories:
            history.safety.finish()
        return [violation for violation in self._results() if violation]

    def _results(self) -> Iterator[Violation | None]:
        for history in self._histories:
            yield history.safety.violation
            yield from history.results()
        # Another client may have repeated a rejected write, byte for byte.
        if not self._cluster.has_other_clients:
            yield self._rejections.violation
        yield self._lease_holders.violation
        yield self._shared_limits.violation


def _has_all_data_of(member: SimMember, previous: SimMember) -> bool:
    """Return whether a member takes over from an earlier start, as after a move of its data directory."""
    has_all_entries = member.state.log.last_index >= previous.state.persisted_index
    return has_all_entries and member.start_count > previous.start_count and not previous.is_running
