"""Intern node states, messages and histories as small integers, and memoize their transitions.

Millions of global states are composed of a few thousand node states and messages. Each is numbered once, the
core is stepped once per (node state, message) pair, and a global state is a tuple of numbers. Node states
that differ only by a renaming of IDs form a class with one representative. A node state's number is class *
number of renamings + the renaming from the representative to it.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import permutations

from msgspec.structs import replace

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    HeartbeatReply,
    HeartbeatRequest,
    Message,
    Role,
    VoteReply,
    VoteRequest,
)
from tercet.sim.checkers.invariants import RuleViolation

from .concretize import node_config
from .moves import enabled_events, execute_move
from .node_model import NodeModel, StepResult, digest_of, initial_node, without_hint
from .observations import History, Observation, logs_agree, match_index_valid, update_history, with_read
from .scope import IoMode, Kind, Move, Scope
from .symmetry import Renaming, rename

__all__ = ["Effect", "Interner", "ViolationInfo", "is_echo"]

#: (I/O mode, next node state, messages sent, observation or -1, violation or None)
Effect = tuple[IoMode, int, tuple[int, ...], int, "ViolationInfo | None"]
ViolationInfo = tuple[str, str]


class Interner:
    """The node states, messages and histories found so far. All lists are indexed by number."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.size = scope.nodes + scope.joining
        voters = range(1, scope.nodes + 1)
        fixed = {node for change in scope.changes for _, node in change}
        free = [node for node in voters if node not in fixed]
        self.renamings = [
            _image(dict(zip(free, image, strict=True)), self.size) for image in permutations(free)
        ]
        self.free = free
        self.count = len(self.renamings)
        number = {image: position for position, image in enumerate(self.renamings)}
        self.after = [  # after[p][q]: first q, then p
            [number[tuple([p[q[node]] for node in range(self.size + 1)])] for q in self.renamings]
            for p in self.renamings
        ]
        self.inverse = [row.index(0) for row in zip(*self.after, strict=True)]
        self._maps: list[Renaming] = [dict(enumerate(image)) for image in self.renamings]
        self._representatives: list[NodeModel] = []
        self._normal: list[tuple[int, ...]] = []  # by class: the smallest equivalent renaming
        self._node_numbers: dict[bytes, int] = {}
        self._locals: dict[int, NodeModel] = {}
        self.kinds: dict[int, tuple[Kind, ...]] = {}
        self.messages: list[Message] = []
        self._message_numbers: dict[Message, int] = {}
        self.renamed_messages: list[list[int]] = [[] for _ in range(self.count)]
        self.receivers: list[int] = []  # position of the receiver, from 0
        self.observations: list[Observation] = []
        self._observation_numbers: dict[Observation, int] = {}
        self.histories: list[History] = []
        self._history_numbers: dict[History, int] = {}
        self._after_observation: dict[tuple[int, int], int | ViolationInfo] = {}
        self._renamed_histories: dict[tuple[int, int], int] = {}
        self._effects: dict[tuple[int, Kind, int], tuple[Effect, ...]] = {}
        self._in_class: dict[tuple[int, Kind, int], list[StepResult]] = {}
        self._plain: dict[int, int] = {}
        self._agree: dict[tuple[int, int], bool] = {}
        self._dead: dict[tuple[int, int, bool], bool] = {}
        self._normal_messages: dict[tuple[int, int], int] = {}
        self._echoes: dict[tuple[int, int], tuple[int, ...]] = {}
        # tuples start with a -1 marker
        self._fixed_responses: dict[tuple[int, int, bool], tuple[int, ...] | None] = {}

    # --- numbers ---------------------------------------------------------------------------------------

    def start(self) -> tuple[int, ...]:
        """Return the numbers of the initial node states."""
        nodes = range(1, self.size + 1)
        return tuple([self.node_number(initial_node(node_config(self.scope, node))) for node in nodes])

    def node_number(self, local: NodeModel) -> int:
        """Intern a node state, with all renamings if its class is new, and return its number."""
        key = digest_of(local)
        found = self._node_numbers.get(key)
        if found is not None:
            return found
        family = len(self._representatives)
        self._representatives.append(local)
        normal = []
        seen: dict[bytes, int] = {}
        for position, renaming in enumerate(self._maps):
            other = key if position == 0 else digest_of(rename(local, renaming))
            first = seen.setdefault(other, position)
            normal.append(first)
            self._node_numbers.setdefault(other, family * self.count + first)
        self._normal.append(tuple(normal))
        return family * self.count

    def node(self, number: int) -> NodeModel:
        """Return the node state with this number."""
        found = self._locals.get(number)
        if found is None:
            family, position = divmod(number, self.count)
            found = rename(self._representatives[family], self._maps[position])
            self._locals[number] = found
        return found

    def renamed_node(self, position: int, number: int) -> int:
        """Return the number of a node state under the renaming ``position``."""
        family, own = divmod(number, self.count)
        return family * self.count + self._normal[family][self.after[position][own]]

    def message_number(self, message: Message) -> int:
        """Intern a message with all its renamings and return its number."""
        found = self._message_numbers.get(message)
        if found is not None:
            return found
        copies = [rename(message, renaming) for renaming in self._maps]
        for copy in copies:
            if copy not in self._message_numbers:
                self._message_numbers[copy] = len(self.messages)
                self.messages.append(copy)
                self.receivers.append(copy.to - 1)
                for column in self.renamed_messages:
                    column.append(-1)
        for position, copy in enumerate(copies):
            number = self._message_numbers[copy]
            for other in range(self.count):
                image = copies[self.after[other][position]]
                self.renamed_messages[other][number] = self._message_numbers[image]
        return self._message_numbers[message]

    def observation_number(self, observation: Observation | None) -> int:
        """Intern an observation and return its number, or -1 for None."""
        if observation is None:
            return -1
        number = self._observation_numbers.setdefault(observation, len(self.observations))
        if number == len(self.observations):
            self.observations.append(observation)
        return number

    def history_number(self, history: History) -> int:
        """Intern a history and return its number."""
        number = self._history_numbers.setdefault(history, len(self.histories))
        if number == len(self.histories):
            self.histories.append(history)
        return number

    @property
    def classes(self) -> int:
        """The number of distinct node states up to renaming."""
        return len(self._representatives)

    # --- transitions -----------------------------------------------------------------------------------

    def position(self, number: int) -> int:
        """Return the node's 0-based position."""
        return self.node(number).config.node_id - 1

    def possible(self, number: int) -> tuple[Kind, ...]:
        """See ``moves.enabled_events``."""
        kinds = self.kinds.get(number)
        if kinds is None:
            kinds = self.kinds[number] = enabled_events(
                self.scope, self._representatives[number // self.count]
            )
        return kinds

    def effects(self, node: int, kind: Kind, argument: int) -> tuple[Effect, ...]:
        """Return the possible effects of an event. ``argument`` is a message, a counter or a node ID."""
        key = (node, kind, argument)
        found = self._effects.get(key)
        if found is None:
            found = self._effects[key] = tuple(self._compute_effects(node, kind, argument))
        return found

    def move(self, node: int, kind: Kind, argument: int) -> Move:
        """Return the event as a move. ``argument`` is as for ``effects``."""
        message = self.messages[argument] if kind == Kind.DELIVER else None
        return Move(kind, self.node(node).config.node_id, message, number=0 if message else argument)

    def _compute_effects(self, node: int, kind: Kind, argument: int) -> Iterable[Effect]:
        """Compute the effects on the class representative and rename them."""
        family, position = divmod(node, self.count)
        back = self.inverse[position]
        if kind == Kind.DELIVER:
            argument = self.renamed_messages[back][argument]
        elif kind == Kind.TRANSFER:
            argument = self.renamings[back][argument]
        base = family * self.count
        key = (base, kind, argument)
        outcomes = self._in_class.get(key)
        if outcomes is None:
            move = self.move(base, kind, argument)
            outcomes = execute_move(self.scope, self._representatives[family], move)
            self._in_class[key] = outcomes
        renaming = self._maps[position]
        for outcome in outcomes:
            after = self.renamed_node(position, self.node_number(outcome.local))
            column = self.renamed_messages[position]
            sent = [self.message_number(message) for message in outcome.sent]
            observation = self.observation_number(
                rename(outcome.fact, renaming) if position else outcome.fact
            )
            yield outcome.how, after, tuple([column[number] for number in sent]), observation, outcome.broken

    def without_hint(self, number: int) -> int:
        """Return the node state without its commit hint, for use once the crash budget is exhausted."""
        found = self._plain.get(number)
        if found is None:
            found = self._plain[number] = self.node_number(without_hint(self.node(number)))
        return found

    def after_observation(self, history: int, observation: int) -> int | ViolationInfo:
        """Return the history after an observation, or the violation that it causes."""
        key = (history, observation)
        found = self._after_observation.get(key)
        if found is None:
            try:
                found = self.history_number(
                    update_history(self.histories[history], self.observations[observation])
                )
            except RuleViolation as violation:
                found = (violation.rule, violation.text)
            self._after_observation[key] = found
        return found

    def with_read(self, history: int, context: int) -> int:
        """Return the history after a read request."""
        return self.history_number(with_read(self.histories[history], context))

    def renamed_history(self, position: int, history: int) -> int:
        """Return the number of a history under the renaming ``position``."""
        key = (position, history)
        found = self._renamed_histories.get(key)
        if found is None:
            renamed = rename(self.histories[history], self._maps[position])
            found = self._renamed_histories[key] = self.history_number(renamed)
        return found

    def compare(self, observation: int, moved: int, nodes: tuple[int, ...]) -> ViolationInfo | None:
        """Check the node at position ``moved``, which produced ``observation``, against the other nodes."""
        what = self.observations[observation]
        if what.log_changed:
            for position, other in enumerate(nodes):
                if position != moved and not self._logs_agree(nodes[moved], other):
                    description = f"nodes {moved + 1} and {position + 1} share an entry but differ before it"
                    return "log matching", description
        for peer, match_index in what.matches:
            leader = self.node(nodes[moved]).state
            member = self.node(nodes[peer - 1]).state
            if not match_index_valid(leader, member, match_index):
                return (
                    "match index",
                    f"leader {moved + 1} has an incorrect match index {match_index} for node {peer}",
                )
        return None

    def _logs_agree(self, one: int, other: int) -> bool:
        key = (one, other) if one < other else (other, one)
        found = self._agree.get(key)
        if found is None:
            found = self._agree[key] = logs_agree(self.node(one).state.log, self.node(other).state.log)
        return found

    def is_dead(self, message: int, node: int, crashes: bool) -> bool:
        """Return whether a reply can never affect its receiver again."""
        key = (message, node, crashes)
        found = self._dead.get(key)
        if found is None:
            found = self._dead[key] = _is_dead(self.messages[message], self.node(node), crashes)
        return found

    def normal(self, message: int, node: int) -> int:
        """Return the representative of the messages that are permanently equivalent for this node."""
        key = (message, node)
        found = self._normal_messages.get(key)
        if found is None:
            found = self._normal_messages[key] = self._compute_normal(message, node)
        return found

    def _compute_normal(self, number: int, node: int) -> int:
        message = self.messages[number]
        local = self.node(node)
        if local.pending:
            return number
        if isinstance(message, VoteRequest) and message.term and _is_spent(message, local):
            replies = [self.messages[reply] for reply in self.echoes(number, node)]
            if replies and not any(isinstance(each, VoteReply) and each.vote_granted for each in replies):
                request = VoteRequest(
                    sender=message.sender,
                    to=message.to,
                    term=0,
                    last_log_index=0,
                    last_log_term=0,
                    pre_vote=message.pre_vote,
                    commit_index=message.commit_index,
                    commit_term=message.commit_term,
                )
                return self.message_number(_without_stale_commit(request, local))
        if isinstance(message, VoteRequest):
            return self.message_number(_without_stale_commit(message, local))
        if isinstance(message, VoteReply) and _conveys_only_commit(message, local):
            return self.message_number(replace(message, sender=message.to))
        return number

    def echoes(self, message: int, node: int) -> tuple[int, ...]:
        """Return the responses to a message whose delivery changes no state and uses no budget."""
        key = (message, node)
        found = self._echoes.get(key)
        if found is None:
            effects = self.effects(node, Kind.DELIVER, message)
            found = tuple([reply for each in effects if is_echo(each, node) for reply in each[2]])
            self._echoes[key] = found
        return found

    def fixed_responses(self, message: int, node: int, crashes: bool) -> tuple[int, ...] | None:
        """Return the responses to a request that can no longer affect its receiver, or None if it still can.

        In the scope's last term, the response is constant for a leader of an earlier term, and for a leader
        whose entries and commit index the receiver already has. Such a request can be processed immediately.
        A rejected vote does not qualify, because it carries the commit index at the time of delivery.

        Args:
            crashes: Whether crashes are still possible. If not, redundant information has no effect.
        """
        key = (message, node, crashes)
        found = self._fixed_responses.get(key, ())
        if found == ():
            found = self._fixed_responses[key] = self._compute_fixed_responses(message, node, crashes)
        return None if found is None else found[1:]

    def _compute_fixed_responses(self, number: int, node: int, crashes: bool) -> tuple[int, ...] | None:
        message = self.messages[number]
        local = self.node(node)
        hard = local.hard
        if local.pending or not isinstance(message, AppendRequest | HeartbeatRequest):
            return None
        last_term = hard.current_term == self.scope.terms
        over = message.term < hard.current_term
        if isinstance(message, HeartbeatRequest) and message.quiet and not crashes:
            follows = local.state.leader_id == message.sender and message.term == hard.current_term
            settled = (last_term and over) or (follows and message.leader_commit <= local.state.commit_index)
        elif isinstance(message, AppendRequest):
            settled = last_term and (over or (not crashes and _holds(local, message)))
        else:
            settled = last_term and over
        if not settled:
            return None
        effects = [each for each in self.effects(node, Kind.DELIVER, number) if each[0] == IoMode.DONE]
        (_, after, sent, observation, broken), *others = effects
        if others or broken or observation >= 0 or after != node:
            return None
        return (-1, *sent)


def is_echo(effect: Effect, node: int) -> bool:
    """Return whether a delivery at ``node`` has no effect other than a response."""
    how, after, _, observation, broken = effect
    return how == IoMode.DONE and after == node and observation < 0 and broken is None


def _image(free: Renaming, size: int) -> tuple[int, ...]:
    return tuple([free.get(node, node) for node in range(size + 1)])


def _holds(local: NodeModel, request: AppendRequest) -> bool:
    """Return whether the log already has the request's entries, which this term's leader cannot truncate."""
    log = local.disk
    prev = request.prev_log_index
    return (
        request.term == local.hard.current_term
        and log.last_index >= prev + len(request.entries)
        and log.term_at(prev) == request.prev_log_term
        and all(log.term_at(entry.index) == entry.term for entry in request.entries)
    )


def _is_dead(message: Message, local: NodeModel, crashes: bool) -> bool:
    term = local.hard.current_term
    if not isinstance(message, VoteReply | AppendReply | HeartbeatReply) or local.pending:
        return False
    if local.state.released_index < local.state.commit_index:
        return False  # just restarted: any message makes it apply its committed entries
    if message.term != term:
        pre_vote = isinstance(message, VoteReply) and message.pre_vote
        return message.term < term and not pre_vote
    role = local.state.role
    if isinstance(message, VoteReply):
        return (
            not message.pre_vote and role != Role.CANDIDATE and not _may_raise_commit(message, local, crashes)
        )
    return role in (Role.FOLLOWER, Role.PRE_CANDIDATE)


def _is_spent(request: VoteRequest, local: NodeModel) -> bool:
    """Return whether a vote request can only ever get the same rejection."""
    hard = local.hard
    if request.term < hard.current_term:
        return True
    given = hard.voted_for not in (0, request.sender)
    return request.term == hard.current_term and given and not request.pre_vote


def _without_stale_commit(request: VoteRequest, local: NodeModel) -> VoteRequest:
    """Clear the request's commit index if the receiver has durably recorded at least as much."""
    if request.commit_index > local.hard.commit_index:
        return request
    return replace(request, commit_index=0, commit_term=0)


def _conveys_only_commit(reply: VoteReply, local: NodeModel) -> bool:
    """Return whether a vote rejection conveys only a commit index, so that its sender is irrelevant."""
    rejected = not reply.vote_granted and not reply.pre_vote and reply.term == local.hard.current_term
    return rejected and local.state.role != Role.CANDIDATE


def _may_raise_commit(rejection: VoteReply, local: NodeModel, crashes: bool) -> bool:
    """Return whether a vote rejection may raise the receiver's commit index, now or after a crash."""
    if crashes:
        return rejection.commit_index > local.hard.commit_index
    return local.state.leadership is None and rejection.commit_index > local.state.commit_index
