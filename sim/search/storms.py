"""Plan the storms of a test with servers of its own, from its run without faults. See ``sim.faults.storm``.

The numbers were tuned on a Raft and a Multi-Paxos with eleven planted mistakes. No rule knows a protocol.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from random import Random
from typing import Final, NamedTuple

from ..faults.cues import count_cues
from ..faults.storm_plan import ACTIONS, Rule, StormPlan
from .link_cuts import own_servers
from .plan import TestPlan
from .runs import SimulationResult
from .space import SearchSpace

#: The name of their source.
STORMS: Final = "storms"


class _RuleOdds(NamedTuple):
    """How often a storm has a kind of rule. In the remaining storms, the rule has a cue."""

    p_absent: float
    p_blind: float
    weights: Mapping[str, int]  # by action


_CUTS: Final = _RuleOdds(0.1, 0.2, {"cut-off": 3, "cut-one": 2})
_HOSTS: Final = _RuleOdds(0.35, 0.1, {"restart": 6, "reboot": 1, "stop": 1, "pause": 1, "slow": 1})
_MESSAGES: Final = _RuleOdds(0.4, 0.4, {"delay": 2, "drop": 1, "duplicate": 1})
#: A restart tests whether a server remembers what it has said, and the rare messages say the most.
_P_HOSTS_AT_RARE_MESSAGES: Final = 0.4
_PERCENTS_OF_CUES: Final = (50, 100)
_PERCENTS_OF_SEVERAL_CUES: Final = (20, 40)
_PERCENTS_OF_ALL_MESSAGES: Final = (10, 30)
_PERCENTS_OF_ONE_KIND: Final = (30, 60)
#: As multiples of the timeout.
_UNITS: Final = (1, 1.5, 2.5)
_LAGS: Final = (0, 0.05, 0.1)
#: As multiples of the run without faults. Faults slow the clients down, so a storm may outlast that run.
_ENDS: Final = (1, 2, 3, 3)
_FAULTS_MAX: Final = 80
_REACTION_SECONDS: Final = 0.05  # a shorter silence is no timeout
_TIMEOUTS_PER_RUN: Final = 8  # assumed if the run shows no timeout
_SEEDS: Final = 2**32


def storm_kinds(space: SearchSpace) -> set[str]:
    """Return the kinds of fault that a test's storms may have. There are none if it excludes "storm"."""
    if "storm" in space.excluded:
        return set()
    kinds = set(space.kinds)
    # "all" lacks this kind, because a cut can only move in a storm. A test that allows other cuts allows it.
    if kinds & {"cut-link", "one-way"} and "moving-cut" not in space.excluded:
        kinds.add("moving-cut")
    return kinds


def plan_storms(
    baseline: SimulationResult, kinds: Collection[str], long_ms: int, rng: Random
) -> Iterator[TestPlan]:
    """Yield storms without end. Yield none unless the test has two servers, and allows a fault of storms.

    Args:
        baseline: A run without faults.
        kinds: The result of ``storm_kinds``.
        long_ms: No fault lasts longer.
    """
    servers = tuple(sorted(own_servers(baseline)))
    # A service that keeps its state in a real database has no protocol of its own, and its runs are slow.
    if len(servers) < 2 or baseline.servers:
        return
    planner = _Planner(baseline, servers, kinds, long_ms, rng)
    while planner.can_act:
        storm = planner.choose_storm()
        if storm.rules:
            yield TestPlan(rng.randrange(_SEEDS), stable_random=True, storm=storm)


class _Planner:
    """Chooses the rules of storms."""

    def __init__(
        self,
        baseline: SimulationResult,
        servers: tuple[str, ...],
        kinds: Collection[str],
        long_ms: int,
        rng: Random,
    ) -> None:
        self._servers = servers
        self._long_ms = max(long_ms, 1)
        self._rng = rng
        self._active_ms = int(baseline.active_seconds * 1000)
        timeout_ms = _longest_silence_ms(baseline, servers) or self._active_ms // _TIMEOUTS_PER_RUN
        self._timeout_ms = max(min(timeout_ms, long_ms // 2), 1)
        self._cue_counts = count_cues(baseline.cues, servers, self._timeout_ms)
        self._message_cues = [name for name in self._cue_counts if name.startswith("message")]
        self._actions = _useful_actions(baseline, servers, kinds)
        #: A storm acts only when a server does something.
        self.can_act = bool(self._actions and self._cue_counts and self._active_ms)

    def choose_storm(self) -> StormPlan:
        """Return a storm with up to three rules: for cuts, hosts and messages."""
        rules = (self._choose_cut_rule(), self._choose_host_rule(), self._choose_message_rule())
        return StormPlan(
            servers=self._servers,
            timeout_ms=self._timeout_ms,
            unit_ms=int(self._timeout_ms * self._rng.choice(_UNITS)),
            end_ms=self._active_ms * self._rng.choice(_ENDS),
            longest_ms=self._long_ms,
            faults_max=_FAULTS_MAX,
            rules=tuple(rule for rule in rules if rule is not None),
        )

    def _choose_cut_rule(self) -> Rule | None:
        return self._rule_for(_CUTS, self._choose_cues(_CUTS, list(self._cue_counts)))

    def _choose_host_rule(self) -> Rule | None:
        rare = tuple(name for name in self._message_cues if self._cue_counts[name] <= len(self._servers))
        if rare and self._rng.random() < _P_HOSTS_AT_RARE_MESSAGES:
            return self._rule_for(_HOSTS, rare)
        return self._rule_for(_HOSTS, self._choose_cues(_HOSTS, list(self._cue_counts)))

    def _rule_for(self, odds: _RuleOdds, cues: tuple[str, ...] | None) -> Rule | None:
        """Return a rule for cuts or hosts, or None if ``cues`` is None or no action is allowed."""
        actions = self._choose_actions(odds, count=1)
        if cues is None or not actions:
            return None
        if not cues:
            return Rule(actions, percent=100)
        percent = self._rng.choice(_PERCENTS_OF_SEVERAL_CUES if len(cues) > 1 else _PERCENTS_OF_CUES)
        # A slow sender starts at once, so that it delays the message of its cue.
        lag_ms = 0 if actions == ("slow",) else int(self._timeout_ms * self._rng.choice(_LAGS))
        return Rule(actions, percent, lag_ms, cues)

    def _choose_message_rule(self) -> Rule | None:
        cues = self._choose_cues(_MESSAGES, self._message_cues)
        actions = self._choose_actions(_MESSAGES, count=2)
        if cues is None or not actions:
            return None
        percent = self._rng.choice(_PERCENTS_OF_ONE_KIND if cues else _PERCENTS_OF_ALL_MESSAGES)
        return Rule(tuple(sorted(set(actions))), percent, cues=cues)

    def _choose_cues(self, odds: _RuleOdds, names: Sequence[str]) -> tuple[str, ...] | None:
        """Return one cue, preferably a rare one. Return no cue for a blind rule, and None for no rule."""
        draw = self._rng.random()
        if draw < odds.p_absent:
            return None
        if draw < odds.p_absent + odds.p_blind or not names:
            return ()
        return tuple(self._rng.choices(names, [self._cue_counts[name] ** -0.5 for name in names]))

    def _choose_actions(self, odds: _RuleOdds, count: int) -> tuple[str, ...]:
        actions = [action for action in odds.weights if action in self._actions]
        if not actions:
            return ()
        return tuple(self._rng.choices(actions, [odds.weights[action] for action in actions], k=count))


def _useful_actions(baseline: SimulationResult, servers: Collection[str], kinds: Collection[str]) -> set[str]:
    """Return the actions that the test allows, and that can affect its servers."""
    allowed = set(kinds)
    sends = [io for io in baseline.activity if io.host in servers and io.peer in servers]
    if not sends:
        allowed -= {"moving-cut", "delay-message", "drop-message"}
    if not any(io.is_datagram for io in sends):
        allowed.discard("duplicate-message")
    return {action for action, kind in ACTIONS.items() if kind in allowed}


def _longest_silence_ms(baseline: SimulationResult, servers: Collection[str]) -> int:
    """Return the longest silence between a server and its peers that the server itself has ended, or 0."""
    last_message_at = dict.fromkeys(servers, 0.0)
    longest = 0.0
    for io in baseline.activity:
        if io.host in servers and io.peer in servers and io.at <= baseline.active_seconds:
            if io.event == "send":
                longest = max(longest, io.at - last_message_at[io.host])
            last_message_at[io.host] = io.at
    return int(longest * 1000) if longest > _REACTION_SECONDS else 0
