"""Random search for harm within a scope, and shrinking by delta debugging.

Uniformly chosen deliveries rarely complete an election or a write. An attempt therefore consists of rounds:
one event of the scope happens, and a random group of nodes exchanges the resulting messages. The exchange
often ends right after an election or a response, because most faults of a consensus protocol need a leader
that knows more than its followers. Between rounds, clients read from the members that are behind.

Source: Bano et al. 2021, "Twins: BFT systems made robust", for rounds with a leader and a partition.
"""

from __future__ import annotations

from itertools import combinations
from random import Random
from typing import Final

from msgspec.structs import replace

from tercet.core.raft import Message
from tercet.sim.common.ddmin import ddmin
from tercet.sim.model.harm.run import Run, Scope, message_name, replay
from tercet.sim.model.transcript.commands import Without

_MAX_ATTEMPTS: Final = 4_000
#: The search returns the shortest of up to this many harmful runs.
_CANDIDATES: Final = 5
_MIN_ATTEMPTS: Final = 300
_MAX_ROUNDS: Final = 8
_MAX_ROUNDS_BEFORE_ENDING: Final = 3
_MAX_DELIVERIES: Final = 24  # per round
_MAX_TICKS: Final = 20  # of one ``pass``

_P_DELAYED_MESSAGE: Final = 0.25  # a round starts with an old message instead of an event
_P_CAMPAIGN_TWICE: Final = 0.25  # lets a node that has missed a term win the next one
_P_NO_EXCHANGE: Final = 0.15
_P_ONLY_NEW_MESSAGES: Final = 0.5
_P_READ: Final = 0.7  # after a round, for each member that is behind
_P_STOP: Final = 0.04  # after any delivery
_P_STOP_AFTER_SUCCESS: Final = 0.4  # after an election, or a response to a client


def find_run(scope: Scope, without: Without, rule: str) -> tuple[int, list[str]]:
    """Return the seed and the events of a run that has the scope's harm without ``rule``, and none with it.

    The result is deterministic. No event after the prefix can be removed, and no pair of them.

    Raises:
        LookupError: No attempt has found such a run.
    """
    candidates: list[tuple[int, list[str]]] = []
    last_seed = _MAX_ATTEMPTS
    for seed in range(_MAX_ATTEMPTS):
        if len(candidates) == _CANDIDATES or seed > last_seed:
            break
        events = _try_seed(scope, seed, without, rule)
        if events is not None:
            candidates.append((seed, events))
            # Look for shorter runs only until the attempts that the first one took have doubled.
            last_seed = min(last_seed, max(2 * seed, _MIN_ATTEMPTS))
    if not candidates:
        raise LookupError(
            f"{_MAX_ATTEMPTS} attempts found no {scope.harm} without the rule {rule!r}; "
            "add events or a prefix to its scope"
        )
    return min(candidates, key=lambda candidate: len(candidate[1]))


def _try_seed(scope: Scope, seed: int, without: Without, rule: str) -> list[str] | None:
    """Make one random attempt. Return its shrunk events if the missing rule causes the harm, or else None."""
    run = _Attempt(scope, seed, without, rule).play()
    if run.harm is None or run.harm.kind != scope.harm:
        return None
    shrinker = _Shrinker(scope, seed, without, rule)
    events = shrinker.if_harmful(_chosen_events(scope, run))
    if events is None:
        return None
    return [*scope.prefix, *shrinker.shrink(events)]


def _chosen_events(scope: Scope, run: Run) -> list[str]:
    """Return the events after the prefix that were not skipped."""
    events = [event for event, _ in run.spans]
    if tuple(events[: len(scope.prefix)]) != scope.prefix:
        raise ValueError(f"an event of the prefix {scope.prefix} is impossible; remove it from the scope")
    return events[len(scope.prefix) :]


class _Attempt:
    """One random run."""

    def __init__(self, scope: Scope, seed: int, without: Without, rule: str) -> None:
        self._scope = scope
        self._random = Random(seed)
        self._run = Run(scope, seed, without, rule)
        self._nodes = list(self._run.env.peers)

    def play(self) -> Run:
        """Play the scope's prefix, random rounds and its ending. Stop after a round that causes harm."""
        scope = self._scope
        for event in scope.prefix:
            self._run.apply(event)
        rounds = self._random.randint(0, _MAX_ROUNDS_BEFORE_ENDING) if scope.ending else _MAX_ROUNDS
        for _ in range(rounds):
            self._play_round()
            if not scope.ending:
                self._try_reads()
            if self._run.harm is not None:
                return self._run
        for template in scope.ending:
            self._run.apply(self._fill_template(template, self._random.choice(self._nodes)))
        return self._run

    def _fill_template(self, template: str, node: int) -> str:
        """Return an event with ``node`` for each ``N``, and a random number of ticks for each ``T``."""
        values = {"N": str(node), "T": str(self._random.randint(1, _MAX_TICKS))}
        return " ".join(values.get(word, word) for word in template.split())

    def _play_round(self) -> None:
        """Let one random event or one delayed message happen, and deliver some of the resulting messages."""
        run = self._run
        template = self._random.choice(self._scope.events)
        nodes = self._nodes_for(template)
        if not nodes or self._random.random() < _P_DELAYED_MESSAGE:
            self._deliver_delayed_message()
            return
        node = self._random.choice(nodes)
        event = self._fill_template(template, node)
        # A node that has missed a term must campaign twice to get ahead of the others.
        if event.startswith("campaign") and self._random.random() < _P_CAMPAIGN_TWICE:
            run.apply(event)
        delayed = self._messages_to_delay(node)
        run.apply(event)
        if self._random.random() >= _P_NO_EXCHANGE:
            self._exchange(self._random_group_with({node}), delayed, may_stop=True)

    def _deliver_delayed_message(self) -> None:
        """Deliver a random message in flight, and let a group around its link exchange the responses."""
        run = self._run
        delayed = list(run.env.in_flight)
        if not delayed:
            return
        position = self._random.randrange(len(delayed))
        run.apply(f"deliver {_delivery_of(run, position)}")
        message = delayed[position]
        self._exchange(self._random_group_with({message.sender, message.to}), delayed, may_stop=True)

    def _try_reads(self) -> None:
        """Read from the members that have not applied an acknowledged write, and let the reads complete."""
        run = self._run
        for node in self._nodes:
            may_serve = self._scope.followers_serve or run.is_leader(node)
            if may_serve and run.clients.is_behind(node) and self._random.random() < _P_READ:
                delayed = self._messages_to_delay(node)
                run.apply(f"read {node}")
                self._exchange(self._random_group_with({node}), delayed, may_stop=False)

    def _nodes_for(self, template: str) -> list[int]:
        """Return the nodes at which an event makes sense."""
        leaders = [node for node in self._nodes if self._run.is_leader(node)]
        if template.startswith(("write", "tick")):
            return leaders
        if template.startswith("campaign"):
            return [node for node in self._nodes if node not in leaders]
        return self._nodes

    def _messages_to_delay(self, node: int) -> list[Message]:
        """Return the messages that stay delayed in a round: all in flight, or those of other terms."""
        in_flight = self._run.env.in_flight
        state = self._run.env.peers[node].state
        if state is None or self._random.random() < _P_ONLY_NEW_MESSAGES:
            return list(in_flight)
        return [message for message in in_flight if message.term != state.current_term]

    def _random_group_with(self, nodes: set[int]) -> set[int]:
        """Return a group that contains ``nodes``. It is usually a bare majority."""
        majority = len(self._nodes) // 2 + 1
        size = self._random.choice([2, majority, majority, majority, len(self._nodes)])
        others = [node for node in self._nodes if node not in nodes]
        return nodes | set(self._random.sample(others, size - len(nodes)))

    def _exchange(self, group: set[int], delayed: list[Message], *, may_stop: bool) -> None:
        """Deliver the messages within ``group`` in order, except the ``delayed`` ones.

        Args:
            may_stop: Allow a random early end, which is most likely after an election or a response.
        """
        run = self._run
        delayed_ids = {id(message) for message in delayed}  # an equal message may be sent again
        for _ in range(_MAX_DELIVERIES):
            positions = [
                position
                for position, message in enumerate(run.env.in_flight)
                if id(message) not in delayed_ids and {message.sender, message.to} <= group
            ]
            if not positions or run.harm is not None:
                return
            successes_before = self._count_successes()
            run.apply(f"deliver {_delivery_of(run, positions[0])}")
            has_succeeded = self._count_successes() > successes_before
            p_stop = _P_STOP_AFTER_SUCCESS if has_succeeded else _P_STOP
            if may_stop and self._random.random() < p_stop:
                return

    def _count_successes(self) -> int:
        """Return a number that increases when a node wins an election or a client gets a response."""
        leaders = sum(1 for node in self._nodes if self._run.is_leader(node))
        responses = sum(1 for request in self._run.clients.requests if request.returned is not None)
        return leaders + responses


class _Shrinker:
    """Removes events from a run while its harm remains, and remains a result of the missing rule."""

    def __init__(self, scope: Scope, seed: int, without: Without, rule: str) -> None:
        self._scope = scope
        self._seed = seed
        self._without = without
        self._rule = rule

    def if_harmful(self, events: list[str]) -> list[str] | None:
        """Return the events that lead to the scope's harm, without those that are skipped, or else None.

        The result is also None if a request goes to a follower although the scope forbids that, or if the
        same events cause harm with the rule enabled.
        """
        scope = self._scope
        run = replay(scope, self._seed, [*scope.prefix, *events], self._without, self._rule)
        if run.harm is None or run.harm.kind != scope.harm:
            return None
        if run.has_request_at_follower and not scope.followers_serve:
            return None
        events = _chosen_events(scope, run)
        return None if self._is_harmful_with_rule(events) else events

    def _is_harmful_with_rule(self, events: list[str]) -> bool:
        """Return whether the events cause any harm on a core that has all rules.

        Here a client must be served long before its deadline. Otherwise the run without the rule could merely
        show an election that takes a few ticks longer.
        """
        scope = replace(self._scope, deadline_ticks=self._scope.deadline_ticks * 3 // 5)
        run = replay(scope, self._seed, [*scope.prefix, *events], self._without, rule="")
        return run.harm is not None

    def shrink(self, events: list[str]) -> list[str]:
        """Return a subsequence of harmful ``events`` from which no event and no pair can be removed."""
        while True:
            events = ddmin(events, lambda remaining, _: self.if_harmful(remaining))
            shorter = self._without_a_pair(events)
            if shorter is None:
                return events
            events = shorter

    def _without_a_pair(self, events: list[str]) -> list[str] | None:
        """Remove two events that are needed only because of each other, such as an election of each rival."""
        for pair in combinations(range(len(events)), 2):
            remaining = [event for position, event in enumerate(events) if position not in pair]
            shorter = self.if_harmful(remaining)
            if shorter is not None:
                return shorter
        return None


def _delivery_of(run: Run, position: int) -> str:
    """Return the arguments of ``deliver`` for the message at a position in ``run.env.in_flight``."""
    name = message_name(run.env.in_flight[position])
    age = sum(1 for message in run.env.in_flight[position:] if message_name(message) == name)
    return name if age == 1 else f"{name} {age}"
