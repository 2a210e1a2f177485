"""One member's judgment of its own fitness, and what it does when it is unfit.

A member's *delay* is the age of its oldest unfinished work: a WAL write, a backend commit, or committed
entries to apply. A lack of disk space counts as the longest delay. The member is *unfit* while its delay is
at least ``STALL_TIMEOUTS`` peer timeouts. ``/readyz``, the health report and promotion all use that judgment.

Followers report their recent delay in heartbeat responses. The leader's heartbeats carry the *quorum delay*,
which is that of the slowest voter in the fastest quorum. An unfit member acts only if others are
``FASTER_FACTOR`` times as fast, so nothing happens if all members are equally slow or full:

- If a quorum is that fast, the member pauses: it accepts no entries. A full one first uses the space that it
  has kept for deletions.
- If another voter is that fast, a leader transfers its leadership.
- If the other voters are a quorum, a leader whose entries do not reach them abstains until they have elected
  another one. A transfer cannot help, because its target needs the whole log.

A follower is also unfit if only its links are at fault: the leader reports that it lacks entries which a
quorum has had for that long, none of its ReadIndex rounds is confirmed, or the connection for its proposals
blocks repeatedly. A pause would not help it. If a quorum reports such a problem, the leader's links are the
likely cause, so it transfers its leadership.

A paused member and such a follower still reach the leader, so their clients could keep locks and tasks on
which they make no progress. After one peer timeout, they are therefore *out of service*: they neither grant
nor renew leases, and end watches and the calls that wait for a lock. A client with another endpoint moves
there, and any other loses its leases after their TTL.

If no quorum has disk space, no member pauses, and all reject the writes that need space (``Quota``).

Pausing and abstaining only lose messages, so safety does not depend on them. Nothing is stored, so every
effect ends with its cause. Time is counted in ticks, so a paused process is not mistaken for a stalled disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import StrEnum
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.core.raft import RaftState
from tercet.core.raft.quorum import VoteResult, reached, vote_result
from tercet.core.raft.types import AppendRequest, HeartbeatReply, HeartbeatRequest, Message, VoteRequest

from ..common import cluster_health
from ..world import World
from .backlog import Backlog
from .links import Links
from .pace import PaceMonitor

#: The delay, in peer timeouts, from which a member is unfit.
STALL_TIMEOUTS: Final = 3
FASTER_FACTOR: Final = 3
#: Peer timeouts for which a member reports a delay that has ended. A slow disk has none between two writes.
_MEMORY_TIMEOUTS: Final = 10
#: Peer timeouts after which a leader ignores a follower's last report.
_REPORT_TIMEOUTS: Final = 2
#: Peer timeouts without any delay, after which a member that was out of service returns to it.
_RECOVERY_TIMEOUTS: Final = 2
#: Peer timeouts for which a former leader abstains at most: enough for three elections.
_ABSTAIN_TIMEOUTS: Final = 6
#: A leader waits this many times as long before it abstains again, unless an entry was committed meanwhile.
_BACKOFF_FACTOR: Final = 16
#: With less room on its disks, a member checks it for each message, and not only at each tick.
NEAR_FULL_BYTES: Final = 512 << 20
# Delays that stand for a full disk, and for a member that does not respond.
_NO_SPACE: Final = 1 << 50
_UNKNOWN: Final = 1 << 51


class Problem(StrEnum):
    """Why a member is unfit. Each value continues a sentence that begins with the member."""

    NO_SPACE = "has a nearly full disk"
    WAL = "has a stalled disk"
    BACKEND = "has a stalled backend"
    BEHIND = cluster_health.BEHIND
    REPLICATION = "cannot replicate its entries"
    LAGGING = "does not receive the committed entries"
    READS = "cannot confirm reads"
    WRITES = "cannot forward writes"


_LINK_PROBLEMS: Final = (Problem.LAGGING, Problem.READS, Problem.WRITES)


class _Report(NamedTuple):
    delay_ms: int
    has_link_problem: bool
    received_ms: int


class _Stopwatch:
    """Measures for how long consecutive ticks have found the same operation pending."""

    def __init__(self) -> None:
        self._operation: object = None
        self._since_ms = 0

    def age_ms(self, operation: object, now_ms: int) -> int:
        """Return the age of ``operation``, which is None or False if none is pending."""
        if not operation or operation is not self._operation:
            self._operation = operation
            self._since_ms = now_ms
        return now_ms - self._since_ms


class Fitness:
    """The fitness of one member. The Raft loop calls ``tick``, ``observe`` and ``adjust``.

    Args:
        state: The state at startup.
        peer_timeout: See ``MemberConfig.peer_timeout``.
    """

    PENDING_WORK = ("problem", "is_paused", "is_out_of_service", "is_cluster_full", "_unapplied")

    def __init__(
        self,
        world: World,
        state: RaftState,
        backlog: Backlog,
        links: Links,
        peer_timeout: float,
    ) -> None:
        """Start as a fit member of a fit cluster."""
        self._world = world
        self._backlog = backlog
        self._links = links
        self._timeout_ms = round(1000 * peer_timeout)
        self._stall_ms = STALL_TIMEOUTS * self._timeout_ms
        self.pace = PaceMonitor(state, peer_timeout, STALL_TIMEOUTS)

        # Set by the storage.
        #: Identifies the backend commit in progress; None if there is none.
        self.backend_commit: object = None
        #: The bytes of entries for which the disks have room: normally, with the space that is kept for
        #: deletions, and with half of the reserve too.
        self.room_bytes = inf
        self.cleanup_room_bytes = inf
        self.reserve_room_bytes = inf

        # The judgment.
        #: None if this member is fit.
        self.problem: Problem | None = None
        self.is_paused = False
        #: Whether the pause has lasted for so long that requests should not wait for its end.
        self.rejects_requests = False
        #: Whether it rejects leases and ends watches, so that its clients move their work elsewhere.
        self.is_out_of_service = False
        #: Called when ``is_out_of_service`` has become true.
        self.on_out_of_service: list[Callable[[], None]] = []
        #: Whether no quorum has disk space, as far as this member knows.
        self.is_cluster_full = False
        #: Called when ``is_cluster_full`` has changed.
        self.on_cluster_full: list[Callable[[], None]] = []
        #: Whether ``adjust`` may change a message.
        self.affects_messages = False

        self._now_ms = 0
        self._wal = _Stopwatch()
        self._backend = _Stopwatch()
        self._full_backlog = _Stopwatch()
        self._installation = _Stopwatch()
        self._pause = _Stopwatch()
        self._lag = _Stopwatch()
        self._read_round = _Stopwatch()
        self._unable_to_serve = _Stopwatch()
        self._recovery = _Stopwatch()
        self._is_lagging = False  # according to the leader's last heartbeat
        self._blocked_count = 0  # as in ``Links``, at the last tick
        self._blocked_at_ms = deque([-inf, -inf], maxlen=2)  # the last two times that it has grown
        self._blocked_term = 0  # in which those times were taken
        self._link_problem: Problem | None = None
        self._lagging_peers: list[int] = []  # on a leader
        self._unapplied: deque[tuple[int, int]] = deque()  # commit indexes, each with the time of its tick
        self._delays_ms: dict[Problem, int] = {}  # at the last tick; short ones are omitted
        self._peak_ms = 0  # the longest recent one
        self._peak_problem = Problem.BEHIND  # its cause
        self._peak_until_ms = 0
        self._delay_ms = 0
        self._quorum_delay_ms = 0
        self._leader_commit = 0  # the highest commit index in a leader's AppendEntries
        self._reports: dict[int, _Report] = {}  # on a leader, by member
        self._leads_since_ms = 0
        self._fit_until_ms = 0
        self._next_transfer_ms = 0
        self._blamed_at_ms = -inf  # when it last began a transfer because of its followers' link problems
        self._abstains_until_ms = 0  # 0 unless it abstains
        self._abstentions = 0  # since the commit index has last changed
        self._abstained_at_index = 0

    def tick(self, state: RaftState, wal_write: object, read_round: int) -> int:
        """Advance one tick. Return the voter to which this member should transfer its leadership, or 0.

        Args:
            wal_write: Identifies the WAL write in progress; None if there is none.
            read_round: See ``ReadIndexQueue.unconfirmed_context``.
        """
        self._now_ms += state.config.tick_ms
        self.pace.tick(state)
        self._measure_delays(state, wal_write)
        self._link_problem = self._find_link_problem(state, read_round)
        self._lagging_peers = self._find_lagging_peers(state)
        self._update_abstention(state)
        self.update(state)
        self._update_service()
        if self.problem is not None:
            self._world.probe.log(
                "warn", f"this member is unfit: it {self.problem}", paused=self.is_paused, hint=self._advice()
            )
        if self.is_cluster_full:
            self._world.probe.log(
                "warn",
                "no quorum has disk space; rejecting the writes that need some. "
                "Free disk space, or delete keys, compact and defragment",
            )
        return self._choose_successor(state)

    def _advice(self) -> str:
        if self.problem is Problem.NO_SPACE:
            return "remove other files from its disks, or enlarge them"
        if self.problem is Problem.REPLICATION or self.problem in _LINK_PROBLEMS:
            return "check the network to its peers, including the MTU"
        return f"work has been pending for at least {self._stall_ms / 1000:g}s; check its disks and its CPU"

    def _measure_delays(self, state: RaftState, wal_write: object) -> None:
        """Set ``_delays_ms`` and ``_peak_ms``."""
        now_ms = self._now_ms
        delays_ms = {
            Problem.WAL: self._wal.age_ms(wal_write, now_ms),
            Problem.BACKEND: self._backend.age_ms(self.backend_commit, now_ms),
            Problem.BEHIND: max(
                self._apply_delay_ms(state),
                self._full_backlog.age_ms(self._backlog.is_full, now_ms),
                self._installation.age_ms(state.installing, now_ms),
            ),
        }
        # A shorter delay changes no decision, so the heartbeats of a healthy cluster need not carry it.
        self._delays_ms = {
            problem: delay_ms
            for problem, delay_ms in delays_ms.items()
            if FASTER_FACTOR * delay_ms > self._stall_ms
        }
        longest_ms = max(self._delays_ms.values(), default=0)
        if now_ms >= self._peak_until_ms:
            self._peak_ms = 0
        if 2 * longest_ms > self._peak_ms:  # a similar delay confirms the peak
            self._peak_ms = max(self._peak_ms, longest_ms)
            self._peak_problem = max(self._delays_ms, key=self._delays_ms.__getitem__)
            self._peak_until_ms = now_ms + _MEMORY_TIMEOUTS * self._timeout_ms

    def _apply_delay_ms(self, state: RaftState) -> int:
        unapplied = self._unapplied
        if not unapplied or unapplied[-1][0] < state.commit_index:
            unapplied.append((state.commit_index, self._now_ms))
        while unapplied and unapplied[0][0] <= state.applied_index:
            unapplied.popleft()
        return self._now_ms - unapplied[0][1] if unapplied else 0

    def _find_link_problem(self, state: RaftState, read_round: int) -> Problem | None:
        is_follower = state.leader_id not in (0, state.config.node_id)
        self._is_lagging = self._is_lagging and is_follower
        # A member that has just resumed or restarted gets one timeout to catch up.
        lag_ms = self._lag.age_ms(self._is_lagging and not self.is_paused, self._now_ms) - self._timeout_ms
        round_ms = self._read_round.age_ms(is_follower and read_round, self._now_ms)
        if self._blocked_count != self._links.blocked_count:
            self._blocked_count = self._links.blocked_count
            self._blocked_at_ms.append(self._now_ms)
        if self._blocked_term != state.current_term:  # the fault may have been the former leader's
            self._blocked_term = state.current_term
            self._blocked_at_ms.extend([-inf, -inf])
        # If all disks are slow, one of the followers is always behind, and a new leader confirms no read.
        limit_ms = max(self._stall_ms, FASTER_FACTOR * self._quorum_delay_ms)
        if self._stall_ms + lag_ms >= limit_ms:
            return Problem.LAGGING
        if round_ms >= limit_ms:
            return Problem.READS
        # After a short partition, one connection may recover before the other. So a single time is no proof.
        previous_ms, latest_ms = self._blocked_at_ms
        memory_ms = _MEMORY_TIMEOUTS * self._timeout_ms
        if is_follower and self._now_ms - latest_ms < memory_ms and latest_ms - previous_ms < memory_ms:
            return Problem.WRITES
        return None

    def _update_service(self) -> None:
        """Set ``is_out_of_service``. A short problem changes nothing, and a recurring one has no gaps."""
        cannot_serve = self.is_paused or self._link_problem is not None
        unable_ms = self._unable_to_serve.age_ms(cannot_serve, self._now_ms)
        if unable_ms >= self._timeout_ms and not self.is_out_of_service:
            self._world.probe.log("warn", "this member is out of service: it rejects leases and ends watches")
            self.is_out_of_service = True
            for listener in self.on_out_of_service:
                listener()
        # A member needs 12 s for each batch of entries, and is fit for the first 3 of them. One renewal in
        # that time would keep a lease alive.
        has_delay = self._delay_ms > FASTER_FACTOR * self._quorum_delay_ms
        is_recovering = self.is_out_of_service and not cannot_serve and not has_delay
        if self._recovery.age_ms(is_recovering, self._now_ms) >= _RECOVERY_TIMEOUTS * self._timeout_ms:
            self._world.probe.log("info", "this member is in service again")
            self.is_out_of_service = False

    def update(self, state: RaftState) -> None:
        """Renew the judgment. Between ticks, only the disk space and the leader's heartbeats change it."""
        had_problem = self.problem is not None
        self.problem = self._find_problem()
        if had_problem and self.problem is None:
            self._world.probe.log("info", "this member is fit again")
        if self.problem is None:
            self._fit_until_ms = self._now_ms
        lacks_space = self.problem is Problem.NO_SPACE
        self._delay_ms = _NO_SPACE if lacks_space else max(self._delays_ms.values(), default=0)
        self._update_quorum_delay(state)

        # The core ignores entries while it installs a snapshot, and the leader would repeat them after every
        # heartbeat. Loading a large snapshot takes minutes.
        is_loading = self.problem not in (None, *_LINK_PROBLEMS) and state.installing is not None
        # Member 3 has paused for an hour, and is needed when 2 fails. What it has missed would fill its disk.
        cannot_catch_up = (
            self._leader_commit > state.log.last_index and self._backlog.size_bytes > self.reserve_room_bytes
        )
        # One of three equal disks is full first. If its member paused now, it would never get the deletions.
        awaits_cleanup = lacks_space and self._backlog.size_bytes <= self.cleanup_room_bytes
        is_outpaced = self._is_slower_than(self._quorum_delay_ms) and not awaits_cleanup
        self.is_paused = is_outpaced or is_loading or cannot_catch_up
        # If all disks fill together, each member pauses until the next heartbeats show that.
        self.rejects_requests = self._pause.age_ms(self.is_paused, self._now_ms) >= self._timeout_ms
        self.affects_messages = bool(
            self.problem or self._peak_ms or self._quorum_delay_ms or self._lagging_peers
        )

        is_cluster_full = self._quorum_delay_ms == _NO_SPACE
        if is_cluster_full != self.is_cluster_full:
            self.is_cluster_full = is_cluster_full
            for listener in self.on_cluster_full:
                listener()

    def _find_problem(self) -> Problem | None:
        if self._backlog.size_bytes > self.room_bytes:
            return Problem.NO_SPACE
        for problem, delay_ms in self._delays_ms.items():
            if delay_ms >= self._stall_ms:
                return problem
        if self._link_problem is Problem.LAGGING and self._peak_ms:
            return self._peak_problem  # a slow disk also lags between two writes, and its links are fine
        return Problem.REPLICATION if self._abstains_until_ms else self._link_problem

    def _is_slower_than(self, other_delay_ms: int) -> bool:
        return self._delay_ms >= max(self._stall_ms, FASTER_FACTOR * other_delay_ms)

    @property
    def _recent_delay_ms(self) -> int:
        return max(self._delay_ms, self._peak_ms)

    # Messages.

    def observe(self, message: Message, state: RaftState) -> None:
        """Record the delay or the commit index in a peer's message, before the core receives it."""
        if message.term < state.current_term:
            return
        if type(message) is HeartbeatReply:
            self._reports[message.sender] = _Report(message.delay_ms, message.has_link_problem, self._now_ms)
        elif type(message) is HeartbeatRequest and not message.quiet:
            self._is_lagging = message.is_lagging
            if message.quorum_delay_ms != self._quorum_delay_ms:
                self._quorum_delay_ms = message.quorum_delay_ms
                self.update(state)
        elif type(message) is AppendRequest:
            self._leader_commit = max(self._leader_commit, message.leader_commit)
            self.update(state)

    def adjust(self, messages: list[Message]) -> list[Message]:
        """Return outgoing messages with the delays and the pause, without those of an abstaining member."""
        adjusted = []
        for message in messages:
            # A former leader has the longest log, so it would often win the next election.
            if self._abstains_until_ms and type(message) in (AppendRequest, HeartbeatRequest, VoteRequest):
                continue
            if type(message) is HeartbeatReply:
                message = replace(
                    message,
                    is_paused=self.is_paused or self._backlog.is_full,
                    delay_ms=self._recent_delay_ms,
                    has_link_problem=self._link_problem is not None,
                )
            elif type(message) is HeartbeatRequest:
                is_lagging = message.to in self._lagging_peers
                message = replace(message, quorum_delay_ms=self._quorum_delay_ms, is_lagging=is_lagging)
            adjusted.append(message)
        return adjusted

    # On a leader.

    def has_reported_unfit(self, member_id: int) -> bool:
        """Return whether a member has reported to this leader that it is unfit, or has recently been."""
        report = self._reports.get(member_id)
        return report is not None and (report.delay_ms >= self._stall_ms or report.has_link_problem)

    def _find_lagging_peers(self, state: RaftState) -> list[int]:
        """Return the members that lack old or truncated entries. They are never a quorum."""
        # A new leader knows of no entry that a follower has, until that follower has stored its no-op.
        has_led_long = self._now_ms - self._leads_since_ms >= self._stall_ms
        has_committed = state.log.term_at(state.commit_index) == state.current_term
        if state.leadership is None or not (has_led_long and has_committed):
            return []
        # A member that needs one snapshot after another is never far behind. But a snapshot has no results,
        # so each write of its clients times out.
        base_index = state.log.base_index
        needs_snapshot = [peer.node_id for peer in state.leadership.progress if peer.match_index < base_index]
        return [*self.pace.lagging(state), *needs_snapshot]

    def _update_quorum_delay(self, state: RaftState) -> None:
        """Derive the quorum delay from the reports. It keeps its value while no quorum reports."""
        if state.leadership is None:
            self._reports.clear()
            self._leads_since_ms = self._now_ms
            return
        # If the only full follower is the first to respond to a new leader, the cluster must not seem full.
        is_new_leader = self._now_ms - self._leads_since_ms < self._timeout_ms
        if is_new_leader and len(self._reports) < len(state.configuration.members) - 1:
            return
        delay_ms = self._fastest_quorum_ms(state, self._recent_delay_ms)
        if delay_ms != _UNKNOWN:
            self._quorum_delay_ms = delay_ms

    def _delay_of(self, member_id: int) -> int:
        report = self._reports.get(member_id)
        if report is None or self._now_ms - report.received_ms > _REPORT_TIMEOUTS * self._timeout_ms:
            return _UNKNOWN
        return report.delay_ms

    def _fastest_quorum_ms(self, state: RaftState, own_delay_ms: int) -> int:
        delays_ms = [
            own_delay_ms if member == state.config.node_id else self._delay_of(member)
            for member in state.configuration.members
        ]
        # ``reached`` returns the highest value that a quorum has.
        return -reached(state.configuration, [-delay_ms for delay_ms in delays_ms])

    def _choose_successor(self, state: RaftState) -> int:
        """Return the most up-to-date voter that would be a better leader than this member, or 0."""
        if state.leadership is None:
            self._next_transfer_ms = 0
            return 0
        if self._now_ms < self._next_transfer_ms:
            return 0
        if self.problem is not None:
            cause = f"this member {self.problem}"
            suitable = self._find_faster_members(state)
        else:
            cause = "a quorum cannot work through this member; check its network, including the MTU"
            suitable = self._find_blocked_quorum(state)
        candidates = [
            (peer.match_index, -self._delay_of(peer.node_id), peer.node_id)
            for peer in state.leadership.progress
            if peer.node_id in suitable and peer.node_id in state.configuration.voters
        ]
        if not candidates:
            return 0
        if self.problem is None:
            self._blamed_at_ms = self._now_ms
        # A transfer blocks proposals, so one that fails must not be repeated immediately.
        self._next_transfer_ms = self._now_ms + self._stall_ms + self._timeout_ms
        *_, successor = max(candidates)
        self._world.probe.log("warn", f"transferring leadership because {cause}")
        return successor

    def _find_faster_members(self, state: RaftState) -> list[int]:
        # If all disks fill together, the earlier reports are outdated. The others need a tick to notice.
        informed_ms = self._fit_until_ms + 2 * state.config.tick_ms
        return [
            member
            for member, report in self._reports.items()
            if self._is_slower_than(self._delay_of(member)) and report.received_ms >= informed_ms
        ]

    def _find_blocked_quorum(self, state: RaftState) -> list[int]:
        """Return the members that report a link problem, if they are a quorum and a transfer may help."""
        # The first reports to a new leader are about its predecessor.
        if self._now_ms - self._leads_since_ms < self._timeout_ms:
            return []
        # If the leadership has returned after such a transfer, the links of all members are probably faulty.
        is_recent = self._now_ms - self._blamed_at_ms < _BACKOFF_FACTOR * self._stall_ms
        if is_recent and self._blamed_at_ms < self._leads_since_ms:
            return []
        blocked = [
            member
            for member, report in self._reports.items()
            if report.has_link_problem and self._delay_of(member) != _UNKNOWN
        ]
        return blocked if vote_result(state.configuration, blocked) is VoteResult.WON else []

    def _update_abstention(self, state: RaftState) -> None:
        """Begin to abstain if this leader cannot replicate. End that once another member leads."""
        if state.commit_index != self._abstained_at_index:
            self._abstentions = 0
        if self._abstains_until_ms:
            is_replaced = state.leader_id not in (0, state.config.node_id)
            if is_replaced or self._now_ms >= self._abstains_until_ms:
                self._abstains_until_ms = 0
        elif self.pace.is_commit_stalled(state) and self._cannot_replicate(state):
            self._abstains_until_ms = self._now_ms + _ABSTAIN_TIMEOUTS * self._timeout_ms
            self._abstained_at_index = state.commit_index
            self._abstentions += 1

    def _cannot_replicate(self, state: RaftState) -> bool:
        """Return whether the other voters are a quorum, and no slowness explains why nothing commits."""
        # On a narrow link, one large entry can take longer than any limit, and would under any leader.
        if self._world.clock.monotonic() - self._links.slow_transfer_at < self._stall_ms / 1000:
            return False
        expected_ms = self._stall_ms + FASTER_FACTOR * self._fastest_quorum_ms(state, _UNKNOWN)
        # If the later leaders have committed nothing either, the fault is probably not this member's.
        backoff: int = _BACKOFF_FACTOR**self._abstentions
        return self.pace.waiting_ticks * state.config.tick_ms >= expected_ms * backoff
