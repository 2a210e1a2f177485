"""A storm: many faults on a test's own servers, which its seed chooses while the run goes on.

Most bugs of consensus protocols need several changes of leader, each at a particular moment. So a storm has a
few rules, which react to cues (``sim.faults.cues``) in the same way for the whole run. Each choice is an
ordinary ``Fault``. As a schedule, these faults repeat the run without the storm.

Source: Groce et al. 2012, "Swarm testing"; Ongaro and Ousterhout 2014, figure 8, which needs the same fault
three times.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Final, TypeAlias

from msgspec.structs import replace

from ..engine.seeds import stream
from .cues import Cue, NewsFilter
from .kind import Fault
from .storm_plan import ACTIONS, Rule, StormPlan
from .triggers import ANY_OF, SELF, peer_placeholders

#: The least and the greatest length, as multiples of the storm's unit.
_Range: TypeAlias = tuple[float, float]

_DURATIONS: Final[Mapping[str, _Range]] = {
    "cut-off": (2, 4),  # the next cut usually ends it earlier
    "cut-one": (2, 4),
    "restart": (0, 0.03),  # so quick that the peers go on with the same election
    "reboot": (0, 0.03),
    "stop": (0.5, 2),
    "pause": (0.5, 2),
    "slow": (0.01, 0.3),
}
_SLOW_SENDER_DELAY: Final = (0.5, 2)
_MESSAGE_DELAY: Final = (0.1, 2.5)
_BLIND_START: Final = (0, 2)
_BLIND_INTERVAL: Final = (0.3, 2.5)
_BLIND_LAG_MS_MAX: Final = 20
#: A trigger begins to count in a gap of this length between its events, unless it would count too many.
_GAP_NS_MIN: Final = 20_000_000
_COUNT_MAX: Final = 8
_MS: Final = 1_000_000


@dataclass
class _RuleState:
    """A rule for cuts or hosts during a run."""

    rule: Rule
    rests_until_ms: int
    victim: str = ""  # of its latest fault
    spares_victim_until_ms: int = 0

    def spares(self, host: str, now_ms: int) -> bool:
        return host == self.victim and now_ms < self.spares_victim_until_ms


class Storm:
    """Chooses the faults of one run."""

    def __init__(self, plan: StormPlan, seed: int) -> None:
        #: Those that it has chosen so far.
        self.faults: list[Fault] = []
        self._plan = plan
        self._rng = stream(seed, "storm")
        self._news = NewsFilter(plan.timeout_ms)
        self._message_rules = [rule for rule in plan.rules if rule.is_for_messages]
        self._states = [
            _RuleState(rule, rests_until_ms=0 if rule.cues else self._length(_BLIND_START))
            for rule in plan.rules
            if not rule.is_for_messages
        ]
        self._cue_times: dict[str, list[int]] = defaultdict(list)  # in ns, by name
        self._send_times: dict[tuple[str, str], list[int]] = defaultdict(list)  # in ns, by link

    def react(self, cue: Cue) -> list[Fault]:
        """Return the new faults. Those with a trigger are due at the event that has caused this cue."""
        plan = self._plan
        has_ended = cue.at_ns >= plan.end_ms * _MS or len(self.faults) >= plan.faults_max
        if has_ended or cue.host not in plan.servers:
            return []
        self._cue_times[cue.name].append(cue.at_ns)
        is_news = self._news.add(cue)
        faults = self._disturb_message(cue) if cue.receiver in plan.servers else []
        for state in self._states:
            if cue.at_ns // _MS < state.rests_until_ms:
                continue
            if not state.rule.cues:
                faults.append(self._strike_blindly(state, cue.at_ns // _MS))
            elif is_news and self._responds_to(state, cue):
                faults.append(self._strike_at_cue(state, cue))
        self.faults += faults
        return faults

    def _disturb_message(self, cue: Cue) -> list[Fault]:
        """Return the faults for a message between two servers."""
        link = (cue.host, cue.receiver)
        self._send_times[link].append(cue.at_ns)
        faults = []
        for rule in self._message_rules:
            applies = not rule.cues or cue.name in rule.cues
            if applies and self._rng.randrange(100) < rule.percent:
                action = self._rng.choice(rule.actions)
                delay_ms = 0 if action == "drop" else self._length(_MESSAGE_DELAY)
                at, count = _trigger_for_last(self._send_times[link])
                fault = Fault(at, ACTIONS[action], targets=link, amount=delay_ms, count=count)
                faults.append(replace(fault, event="send", host=cue.host, peer=cue.receiver))
        return faults

    def _responds_to(self, state: _RuleState, cue: Cue) -> bool:
        if cue.name not in state.rule.cues or state.spares(cue.host, cue.at_ns // _MS):
            return False
        return self._rng.randrange(100) < state.rule.percent

    def _strike_blindly(self, state: _RuleState, now_ms: int) -> Fault:
        """Return a fault that starts soon, on any server that the rule does not spare."""
        servers = self._plan.servers
        victim = self._rng.choice([name for name in servers if not state.spares(name, now_ms)])
        fault = self._fault_for(state.rule, victim, peers=[name for name in servers if name != victim])
        self._spare(state, victim, fault_end_ms=now_ms + fault.duration)
        state.rests_until_ms = now_ms + self._length(_BLIND_INTERVAL)
        return replace(fault, at=now_ms + self._rng.randint(1, _BLIND_LAG_MS_MAX))

    def _strike_at_cue(self, state: _RuleState, cue: Cue) -> Fault:
        """Return a fault on the server of a cue. It names no host, so it also fits a run with other roles."""
        servers = self._plan.servers
        now_ms = cue.at_ns // _MS
        fault = self._fault_for(state.rule, SELF, peer_placeholders(len(servers)))
        # With a lag, a new leader sometimes completes a few round trips.
        lag = ceil(self._rng.uniform(0, state.rule.lag_ms))
        self._spare(state, cue.host, fault_end_ms=now_ms + lag + fault.duration)
        # A new term soon reaches all servers. Without a rest, that one change would stop each of them.
        state.rests_until_ms = now_ms + self._plan.timeout_ms // 4
        at, count = _trigger_for_last(self._cue_times[cue.name])
        hosts = ANY_OF.join(servers)
        return replace(fault, at=at, event=cue.event, host=hosts, peer=cue.detail, count=count, lag=lag)

    def _spare(self, state: _RuleState, victim: str, *, fault_end_ms: int) -> None:
        state.victim = victim
        state.spares_victim_until_ms = fault_end_ms + self._plan.timeout_ms // 2

    def _fault_for(self, rule: Rule, victim: str, peers: Sequence[str]) -> Fault:
        """Return the fault of a rule for cuts or hosts, without its start."""
        [action] = rule.actions
        targets = [victim]
        if action == "cut-off":
            targets += peers
        elif action == "cut-one":
            targets.append(self._rng.choice(peers))
        delay_ms = self._length(_SLOW_SENDER_DELAY) if action == "slow" else 0
        return Fault(0, ACTIONS[action], self._length(_DURATIONS[action]), tuple(targets), delay_ms)

    def _length(self, units: _Range) -> int:
        """Return a random length in ms."""
        length_ms = int(self._plan.unit_ms * self._rng.uniform(*units))
        return max(min(length_ms, self._plan.longest_ms), 1)


def _trigger_for_last(times_ns: Sequence[int]) -> tuple[int, int]:
    """Return the ``at`` and the ``count`` of a trigger that fires at the last of these events.

    It counts from the middle of a recent gap, so it finds the same event if the times differ a little.
    """
    first = len(times_ns) - 1
    earliest = max(len(times_ns) - _COUNT_MAX, 0)
    while first > earliest and times_ns[first] - times_ns[first - 1] < _GAP_NS_MIN:
        first -= 1
    at = (times_ns[first - 1] + times_ns[first]) // 2 // _MS if first else 0
    return at, len(times_ns) - bisect_left(times_ns, at * _MS)
