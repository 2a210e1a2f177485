"""Plan combinations of faults at the rounds of a quorum protocol (see ``rounds``).

Such a protocol survives every single fault, even if it is wrong. Its mistakes show only if one round leaves
the replicas in different states, and a later round gets its replies from other replicas. So each plan
disturbs one round of a run without faults, and then decides which replicas the following rounds use. It has
the seed of that run, and therefore repeats it up to the round.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence
from functools import partial
from itertools import pairwise
from math import ceil
from random import Random
from typing import Final, NamedTuple

from msgspec.structs import replace

from ..faults.catalog import Fault
from .plan import TestPlan, sorted_by_time
from .rounds import Round, Send, find_rounds
from .runs import SimulationResult

# The names by which the summary counts the plans.
_PARTIAL_REQUEST: Final = "partial request"
_SPLIT: Final = "split"
_STALE_REPLY: Final = "stale reply"
_OTHER_MAJORITY: Final = "other majority"
_STALE_MINORITY: Final = "stale minority"
_LATE_REQUEST: Final = "late request"
_LATE_AFTER_RESTART: Final = "late after a restart"
_RESTART: Final = "restart"
#: The plans for each run without faults. Those that depend most on chance appear twice.
QUORUM_FAULTS: Final = (
    _PARTIAL_REQUEST, _SPLIT, _STALE_REPLY, _OTHER_MAJORITY, _STALE_MINORITY, _LATE_REQUEST,
    _PARTIAL_REQUEST, _LATE_AFTER_RESTART, _RESTART, _RESTART,
)  # fmt: skip
#: The plans in which a power cut may lose data.
WITH_CRASHES: Final = (_LATE_AFTER_RESTART, _RESTART)

#: The reply of a replica that is this slow comes last, but within the usual timeouts.
_SLOW_REPLY_MS: Final = 20
_ARRIVAL_MS: Final = 3  # a message arrives within this time
#: A longer downtime would make callers resend, and so change the order of the following rounds.
_DOWNTIME_MS: Final = 1
_RECOVERY_MS: Final = 20  # after a crash, a replica serves again within this time
#: A kind of round that probably changes the replicas' state is this much likelier to be chosen.
_WEIGHT_WITH_FILES: Final = 8
_WEIGHT_OF_LATER_PHASE: Final = 3
_WEIGHT_OF_FIRST_ROUND: Final = 6  # in a consensus, the later rounds only confirm its value
_OCCURRENCES_MAX: Final = 4  # a rarer kind of round may result from overlapping ones, and has less weight
_OBSERVERS_MAX: Final = 4  # further rounds before the next change do not make a round more promising
_NEXT_ROUNDS: Final = 3  # a second fault is aimed at one of this many rounds after the first
_SPLIT_START_SHARE: Final = 0.5  # a split begins within this share of the rounds


class QuorumAttempt(NamedTuple):
    """A planned run with faults at a round."""

    name: str  # one of ``QUORUM_FAULTS``
    replicas: tuple[str, ...]
    plan: TestPlan


class QuorumFaults:
    """Plans the attempts at the rounds of one run.

    Args:
        baseline: A run without faults.
        kinds: The allowed kinds of fault. A plan omits the faults that are not allowed.
        long_ms: The duration of a long fault. No duration or delay exceeds it.
    """

    def __init__(self, baseline: SimulationResult, kinds: Collection[str], long_ms: int, rng: Random) -> None:
        self._baseline = baseline
        self._kinds = kinds
        self._long_ms = long_ms
        self._rng = rng
        self._rounds = find_rounds(baseline) if kinds else []
        self._callers = sorted({candidate.caller for candidate in self._rounds})
        self._weights = _weights_of(self._rounds)

    def plan(self, names: Sequence[str] = QUORUM_FAULTS) -> list[QuorumAttempt]:
        """Return an attempt with new random choices for each name, as far as the test allows its faults."""
        if not self._rounds:
            return []
        planners: dict[str, Callable[[Round], list[Fault]]] = {
            _PARTIAL_REQUEST: self._partial_request,
            _SPLIT: self._split,
            _STALE_REPLY: self._stale_reply,
            _OTHER_MAJORITY: self._other_majority,
            _STALE_MINORITY: self._stale_minority,
            _LATE_REQUEST: self._late_request,
            _LATE_AFTER_RESTART: partial(self._late_request, has_restart=True),
            _RESTART: self._restart,
        }
        attempts = []
        for name in names:
            target = self._choose_round(name)
            if faults := planners[name](target):
                plan = replace(self._baseline.plan, schedule=sorted_by_time(set(faults)))
                attempts.append(QuorumAttempt(name, target.replicas, plan))
        return attempts

    def _choose_round(self, name: str) -> Round:
        if name == _SPLIT:  # it affects all later rounds, and needs several on each side
            return self._rng.choice(self._rounds[: ceil(len(self._rounds) * _SPLIT_START_SHARE)])
        [target] = self._rng.choices(self._rounds, self._weights)
        return target

    # -- the plans --------------------------------------------------------------------------------

    def _partial_request(self, target: Round) -> list[Fault]:
        """Let a round reach only a minority. The next rounds use that minority, and later ones do not.

        A read that returns an unfinished write without completing it is then contradicted by a later read.
        """
        minority, majority = self._divide(target, _minority_size(target))
        start = target.first_request
        cuts = self._cut(start, target.caller, majority, self._long_ms)
        if not cuts:
            return []
        faults = cuts + self._slow_down(start, majority[: len(minority)])
        observers = self._rounds_after(target.start, except_caller=target.caller)
        if observers:
            observer = self._choose_early(observers)
            if following := self._rounds_after(observer.end, except_caller=target.caller):
                return faults + self._isolate(following[0].first_request, minority)
        return faults + self._isolate(start, minority, lag=self._time_to_later_round(target))

    def _split(self, target: Round) -> list[Fault]:
        """Let one caller reach only a minority, and all others only the remaining replicas.

        If that caller counts a reply twice, or accepts too few, both sides go on independently.
        """
        minority, majority = self._divide(target, _minority_size(target))
        start = target.first_request
        faults = self._cut(start, target.caller, majority, self._long_ms)
        for caller in self._callers:
            if caller != target.caller:
                unreachable = majority if caller in minority else minority
                faults += self._cut(start, caller, unreachable, self._long_ms)
        return faults

    def _stale_reply(self, target: Round) -> list[Fault]:
        """Let a round reach only a minority, while copies of replies and earlier replies arrive.

        If the caller takes those for a majority, it acknowledges a write that later rounds do not find.
        """
        minority, majority = self._divide(target, _minority_size(target))
        start = target.first_request
        replies: list[Fault] = []
        for replica, reply in target.replies.items():
            if replica in minority and reply.io.is_datagram:
                replies += self._fault(reply, "duplicate-message", (replica, target.caller), amount=1)
        earlier_replies = {} if target.previous is None else target.previous.replies
        # The previous round can finish without the replies of a minority.
        for replica in majority[: len(minority)]:
            if (late := earlier_replies.get(replica)) is not None:
                delay = max(_ms(target.start - late.io.at), 0) + _ARRIVAL_MS
                replies += self._fault(late, "delay-message", (replica, target.caller), amount=delay)
        if not replies:
            return []
        cuts = self._cut(start, target.caller, majority, self._long_ms, is_one_way=True)
        return replies + cuts + self._isolate(start, minority, lag=_duration_ms(target) + _ARRIVAL_MS)

    def _other_majority(self, target: Round) -> list[Fault]:
        """Let a round reach a bare majority, of which later rounds use as few as possible, and those last.

        A caller that trusts its first reply, or the most common one, then misses an acknowledged write.
        """
        majority, minority = self._divide(target, _majority_size(target))
        start = target.first_request
        duration = _duration_ms(target)
        cuts = self._cut(start, target.caller, minority, duration)
        if not cuts:
            return []
        isolations = self._isolate(start, majority[-len(minority) :], lag=duration)
        return cuts + isolations + self._slow_down(start, majority[: -len(minority)], lag=duration)

    def _stale_minority(self, target: Round) -> list[Fault]:
        """Let a round reach only a minority, which misses the next such round, and then replies first.

        A caller that prefers the unfinished write to the newer one then undoes an acknowledged write.
        """
        minority, majority = self._divide(target, _minority_size(target))
        start = target.first_request
        later = self._rounds_after(target.end, except_caller=target.caller, kind=target.kind)
        cuts = self._cut(start, target.caller, majority, self._long_ms)
        if not cuts or not later:
            return []
        lag = _duration_ms(target)
        absence = _ms(self._choose_early(later).end - target.end) + _ARRIVAL_MS
        isolations = self._isolate(start, minority, lag=lag, duration=absence)
        return cuts + isolations + self._slow_down(start, majority, lag=lag + absence)

    def _late_request(self, target: Round, *, has_restart: bool = False) -> list[Fault]:
        """Let a round's requests arrive right after a later round of another caller.

        The replicas must remember that round, also if they restart in between. They are likeliest to forget
        a promise, so the later round is then the first phase of an operation.
        """
        kind = None if has_restart else self._rng.choice((None, target.kind, target.kind))
        later = self._rounds_after(target.start, except_caller=target.caller, kind=kind)
        overtaking = self._choose_early(later) if later else target
        overtaken_ms = _ms(overtaking.end - target.start) + _ARRIVAL_MS
        restarts = []
        if has_restart:
            others = [name for name in target.replicas if name not in (target.caller, overtaking.caller)]
            restarts = self._crash(overtaking.first_request, others, lag=_duration_ms(overtaking))
        recovery_ms = _RECOVERY_MS if restarts else 0
        delays = self._hold_back(
            target, overtaken_ms + recovery_ms + _ARRIVAL_MS, has_restarts=bool(restarts)
        )
        if not delays or (has_restart and not restarts):
            return []
        # The next phase of the other caller would make the late requests irrelevant, so it waits for them.
        for following in self._rounds:
            if following.previous is overtaking and following.is_later_phase and overtaking is not target:
                delay = recovery_ms + _duration_ms(target) + _SLOW_REPLY_MS
                delays += self._hold_back(following, delay, has_restarts=bool(restarts))
        return delays + restarts

    def _restart(self, target: Round) -> list[Fault]:
        """Let a round reach a bare majority, of which later rounds use only a replica that has restarted.

        That replica is then the only source of an acknowledged write, so it must not have lost it.
        """
        majority, minority = self._divide(target, _majority_size(target))
        start = target.first_request
        duration = _duration_ms(target)
        crashes = self._crash(start, majority[len(minority) :], lag=duration)
        cuts = self._cut(start, target.caller, minority, duration)
        if not cuts:  # without faults of the network, all replicas must lose the write
            return self._crash(start, target.replicas, lag=duration)
        return (
            crashes + cuts + self._isolate(start, majority[: len(minority)], lag=duration) if crashes else []
        )

    # -- their parts ------------------------------------------------------------------------------

    def _divide(self, target: Round, size: int) -> tuple[list[str], list[str]]:
        """Return ``size`` random replicas that a round reaches, and the others. A caller reaches itself."""
        replicas = self._rng.sample(target.replicas, len(target.replicas))
        replicas.sort(key=lambda replica: (replica != target.caller, replica not in target.requests))
        return replicas[:size], replicas[size:]

    def _rounds_after(self, time: float, except_caller: str, kind: Hashable = None) -> list[Round]:
        """Return the first few rounds of other callers that begin after a time. ``kind`` selects some."""
        later = (other for other in self._rounds if other.start > time and other.caller != except_caller)
        return [other for other in later if kind in (None, other.kind)][:_NEXT_ROUNDS]

    def _choose_early(self, rounds: list[Round]) -> Round:
        """Return a random round, and mostly the first, which faults and other changes affect least."""
        return self._rng.choice((rounds[0], rounds[0], self._rng.choice(rounds)))

    def _time_to_later_round(self, target: Round) -> int:
        """Return a random time in ms from the start of a round to the end of the last one."""
        return self._rng.randint(
            _duration_ms(target), _ms(self._rounds[-1].end - target.start) + _SLOW_REPLY_MS
        )

    def _cut(
        self,
        trigger: Send,
        host: str,
        peers: Sequence[str],
        duration: int,
        *,
        is_one_way: bool = False,
        lag: int = 0,
    ) -> list[Fault]:
        """Return the faults that keep a host's messages from its peers.

        Args:
            is_one_way: Let the peers' messages pass, if the test allows such a cut.
        """
        preferred = ("one-way", "cut-link") if is_one_way else ("cut-link", "one-way")
        kind = preferred[0] if preferred[0] in self._kinds else preferred[1]
        links = [(host, peer) for peer in peers if peer != host]
        return [
            fault for link in links for fault in self._fault(trigger, kind, link, duration=duration, lag=lag)
        ]

    def _isolate(
        self, trigger: Send, replicas: Sequence[str], lag: int = 0, duration: int = 0
    ) -> list[Fault]:
        """Return the faults that keep all callers from using these replicas. 0 is the long duration."""
        duration = duration or self._long_ms
        faults = []
        for replica in replicas:
            isolation = self._fault(trigger, "isolate", (replica,), duration=duration, lag=lag)
            faults += isolation or self._cut(trigger, replica, self._callers, duration, lag=lag)
        return faults

    def _hold_back(self, target: Round, delay: int, *, has_restarts: bool) -> list[Fault]:
        """Return the faults that make a round's requests arrive ``delay`` ms late."""
        previous = target.previous if target.is_later_phase else None
        # A restart resets the connections that carry late requests. A paused caller makes new ones.
        if has_restarts and not target.first_request.io.is_datagram and previous and previous.replies:
            first_reply = min(previous.replies.values(), key=lambda reply: reply.io.at)
            duration = delay + _ms(target.start - first_reply.io.at)
            if pause := self._fault(first_reply, "pause", (target.caller,), duration=duration):
                return pause
        faults = []
        for replica, request in target.requests.items():
            faults += self._fault(request, "delay-message", (target.caller, replica), amount=delay)
        return faults

    def _slow_down(self, trigger: Send, replicas: Sequence[str], lag: int = 0) -> list[Fault]:
        """Return the faults that make these replicas reply last."""
        faults = []
        for replica in replicas:
            faults += self._fault(
                trigger, "slow-sender", (replica,), duration=self._long_ms, amount=_SLOW_REPLY_MS, lag=lag
            )
        return faults

    def _crash(self, trigger: Send, replicas: Sequence[str], lag: int) -> list[Fault]:
        """Return the faults that restart replicas. Shrinking replaces a needless power cut with a kill."""
        preferred = ("power-cut", "kill") if self._baseline.uses_files else ("kill", "power-cut")
        kind = preferred[0] if preferred[0] in self._kinds else preferred[1]
        faults = []
        for replica in replicas:
            faults += self._fault(trigger, kind, (replica,), duration=_DOWNTIME_MS, lag=lag)
        return faults

    def _fault(
        self,
        trigger: Send,
        kind: str,
        targets: tuple[str, ...],
        *,
        duration: int = 0,
        amount: int = 0,
        lag: int = 0,
    ) -> list[Fault]:
        """Return one fault that starts ``lag`` ms after a send, or none if its kind is not allowed."""
        if kind not in self._kinds:
            return []
        io = trigger.io
        fault = Fault(0, kind, min(duration, self._long_ms), targets, min(amount, self._long_ms))
        return [replace(fault, event="send", host=io.host, peer=io.peer, count=trigger.number, lag=lag)]


def _weights_of(rounds: list[Round]) -> list[float]:
    """Return how promising each round is.

    The weights of all rounds of one kind have a bounded sum, so that heartbeats do not crowd out the rest.
    """
    positions_by_kind: dict[Hashable, list[int]] = {}
    for position, candidate in enumerate(rounds):
        positions_by_kind.setdefault(candidate.kind, []).append(position)
    weights = [0.0] * len(rounds)
    for positions in positions_by_kind.values():
        sample = rounds[positions[0]]
        kind_weight = min(len(positions), _OCCURRENCES_MAX)
        kind_weight *= _WEIGHT_WITH_FILES if sample.changes_files else 1
        kind_weight *= _WEIGHT_OF_LATER_PHASE if sample.is_later_phase else 1
        spans = pairwise([*positions, len(rounds)])
        scores = [(1 + _count_observers(rounds, first, end)) ** 3 for first, end in spans]
        scores[0] *= _WEIGHT_OF_FIRST_ROUND
        total = sum(scores)
        for position, score in zip(positions, scores, strict=True):
            weights[position] = kind_weight * score / total
    return weights


def _count_observers(rounds: list[Round], first: int, end: int) -> int:
    """Return how many rounds follow the one at ``first``, before the next of its kind at ``end`` hides it."""
    observers = [other for other in rounds[first:end] if other.start > rounds[first].end]
    # The first phase of the next change returns nothing to the test.
    if end < len(rounds) and rounds[end].is_later_phase:
        observers = [other for other in observers if other is not rounds[end].previous]
    return min(len(observers), _OBSERVERS_MAX)


def _majority_size(target: Round) -> int:
    return len(target.replicas) // 2 + 1


def _minority_size(target: Round) -> int:
    """Return the size of the largest group whose absence leaves a majority."""
    return len(target.replicas) - _majority_size(target)


def _duration_ms(target: Round) -> int:
    """Return the time from the start of a round until its caller has all replies."""
    return _ms(target.end - target.start) + _ARRIVAL_MS


def _ms(seconds: float) -> int:
    return ceil(seconds * 1000)
