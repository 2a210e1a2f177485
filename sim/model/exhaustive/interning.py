"""Intern node states, messages and histories as small integers, and memoize their transitions.

Millions of global states are composed of a few thousand node states and messages. Each is numbered once, the
core is stepped once per (node state, message) pair, and a global state is a tuple of numbers. An ``int``
named ``node``, ``message``, ``observation``, ``history`` or ``renaming`` is such a number.

Each symmetry class of node states has one representative. The number of a node state is
``class * renaming_count + renaming``, where the renaming leads from the representative to that state.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations

import msgspec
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
from .node_model import NodeModel, StepResult, Violation, digest_of, initial_node, without_commit_hint
from .observations import History, Observation, logs_agree, match_index_valid, update_history, with_read
from .scope import IoMode, Kind, Move, Scope
from .symmetry import Renaming, rename

IDENTITY = 0  # the number of the renaming that changes nothing


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """One possible result of an event at a node: a ``StepResult`` whose parts are interned."""

    io_mode: IoMode
    next_node: int
    sent: tuple[int, ...]
    observation: int | None
    violation: Violation | None


class Interner:
    """The node states, messages and histories found so far. All lists are indexed by number.

    Attributes:
        symmetric_ids: The interchangeable nodes: the voters that no configuration change names.
        renamings: Each permutation of those nodes, as the new ID by old ID. ID 0 stays 0.
        composed: ``composed[second][first]`` is the renaming that applies ``first`` and then ``second``.
        inverse: For each renaming, the renaming that undoes it.
        renamed_messages: ``renamed_messages[renaming][message]`` is the message after the renaming.
        receivers: For each message, the position of its receiver.
    """

    def __init__(self, scope: Scope) -> None:
        """Enumerate the scope's renamings. Everything else is interned when the search first meets it."""
        self.scope = scope
        self.node_count = scope.nodes + scope.joining

        changed_ids = {node_id for change in scope.changes for _, node_id in change}
        self.symmetric_ids = [node_id for node_id in range(1, scope.nodes + 1) if node_id not in changed_ids]
        self.renamings = _all_renamings(self.symmetric_ids, self.node_count)
        self.renaming_count = len(self.renamings)
        self.composed = _composition_table(self.renamings)
        self.inverse = [row.index(IDENTITY) for row in self.composed]
        self._id_maps: list[Renaming] = [dict(enumerate(new_ids)) for new_ids in self.renamings]

        self._representatives: list[NodeModel] = []  # by symmetry class
        #: By symmetry class and renaming: the first renaming that gives the same node state.
        self._first_equivalent: list[tuple[int, ...]] = []
        self._node_numbers: dict[bytes, int] = {}  # by digest
        self.messages: list[Message] = []
        self._message_numbers: dict[Message, int] = {}
        self.renamed_messages: list[list[int]] = [[] for _ in self.renamings]
        self.receivers: list[int] = []
        self.observations: list[Observation] = []
        self._observation_numbers: dict[Observation, int] = {}
        self.histories: list[History] = []
        self._history_numbers: dict[History, int] = {}

        # The memoized results of the methods with similar names, by their arguments.
        self._models: dict[int, NodeModel] = {}
        self._enabled_events: dict[int, tuple[Kind, ...]] = {}
        self._outcomes: dict[tuple[int, Kind, int], tuple[Outcome, ...]] = {}
        self._representative_results: dict[tuple[int, Kind, int], list[StepResult]] = {}
        self._without_commit_hint: dict[int, int] = {}
        self._after_observation: dict[tuple[int, int], int | Violation] = {}
        self._renamed_histories: dict[tuple[int, int], int] = {}
        self._log_agreement: dict[tuple[int, int], bool] = {}
        self._is_dead: dict[tuple[int, int, bool], bool] = {}
        self._normalized_messages: dict[tuple[int, int], int] = {}
        self._echo_responses: dict[tuple[int, int], tuple[int, ...]] = {}
        self._fixed_responses: dict[tuple[int, int, bool], tuple[int, ...] | None] = {}

    # --- numbers ---------------------------------------------------------------------------------------

    def initial_nodes(self) -> tuple[int, ...]:
        """Return the numbers of the initial node states, by position."""
        configs = [node_config(self.scope, node_id) for node_id in range(1, self.node_count + 1)]
        return tuple([self.node_number(initial_node(config)) for config in configs])

    def node_number(self, model: NodeModel) -> int:
        """Return the number of a node state. A new one becomes the representative of a new symmetry class."""
        digest = digest_of(model)
        number = self._node_numbers.get(digest)
        if number is not None:
            return number
        return self._add_symmetry_class(model, digest)

    def _add_symmetry_class(self, model: NodeModel, digest: bytes) -> int:
        """Number a new node state and all its renamed copies. Return the number of the state itself."""
        representative = len(self._representatives) * self.renaming_count
        self._representatives.append(model)
        # Several renamings give the same state if the node does not distinguish its peers, as at the start.
        # That state gets the number of the first of them.
        first_renaming_by_digest: dict[bytes, int] = {}
        first_equivalent = []
        for renaming, id_map in enumerate(self._id_maps):
            renamed_digest = digest if renaming == IDENTITY else digest_of(rename(model, id_map))
            first_renaming = first_renaming_by_digest.setdefault(renamed_digest, renaming)
            first_equivalent.append(first_renaming)
            self._node_numbers.setdefault(renamed_digest, representative + first_renaming)
        self._first_equivalent.append(tuple(first_equivalent))
        return representative

    def model(self, node: int) -> NodeModel:
        """Return the node state with this number."""
        model = self._models.get(node)
        if model is None:
            symmetry_class, renaming = divmod(node, self.renaming_count)
            model = rename(self._representatives[symmetry_class], self._id_maps[renaming])
            self._models[node] = model
        return model

    def renamed_node(self, renaming: int, node: int) -> int:
        """Return the number of a node state after ``renaming``."""
        symmetry_class, from_representative = divmod(node, self.renaming_count)
        combined = self.composed[renaming][from_representative]
        return symmetry_class * self.renaming_count + self._first_equivalent[symmetry_class][combined]

    def message_number(self, message: Message) -> int:
        """Return the number of a message. A new one is interned together with all its renamed copies."""
        number = self._message_numbers.get(message)
        if number is None:
            self._add_renamed_copies(message)
            number = self._message_numbers[message]
        return number

    def _add_renamed_copies(self, message: Message) -> None:
        """Number a new message and all its renamed copies, and add them to ``renamed_messages``."""
        copies = [rename(message, id_map) for id_map in self._id_maps]  # by renaming
        for copy in copies:
            if copy not in self._message_numbers:
                self._message_numbers[copy] = len(self.messages)
                self.messages.append(copy)
                self.receivers.append(copy.to - 1)
                for table in self.renamed_messages:
                    table.append(-1)  # set below, once all copies have numbers
        numbers = [self._message_numbers[copy] for copy in copies]
        # ``copies[first]``, renamed by ``second``, is the copy for the composition of the two renamings.
        for first, number in enumerate(numbers):
            for second, table in enumerate(self.renamed_messages):
                table[number] = numbers[self.composed[second][first]]

    def observation_number(self, observation: Observation) -> int:
        """Intern an observation and return its number."""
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
    def class_count(self) -> int:
        """The number of distinct node states up to renaming."""
        return len(self._representatives)

    # --- transitions -----------------------------------------------------------------------------------

    def position(self, node: int) -> int:
        """Return the position of the node that is in this state: its ID minus 1."""
        return self.model(node).config.node_id - 1

    def enabled_events(self, node: int) -> tuple[Kind, ...]:
        """Return the events other than deliveries that are enabled in a node state, ignoring the budget."""
        kinds = self._enabled_events.get(node)
        if kinds is None:
            representative = self._representatives[node // self.renaming_count]
            kinds = self._enabled_events[node] = enabled_events(self.scope, representative)
        return kinds

    def outcomes(self, node: int, kind: Kind, argument: int) -> tuple[Outcome, ...]:
        """Return the outcomes of an event in a node state, one for each possible I/O mode.

        Args:
            argument: The number of the message for a delivery, and otherwise ``Move.number``.
        """
        key = (node, kind, argument)
        outcomes = self._outcomes.get(key)
        if outcomes is None:
            outcomes = self._outcomes[key] = tuple(self._compute_outcomes(node, kind, argument))
        return outcomes

    def renamed_argument(self, renaming: int, kind: Kind, argument: int) -> int:
        """Return the argument of an event after a renaming. Only messages and node IDs change."""
        if kind == Kind.DELIVER:
            return self.renamed_messages[renaming][argument]
        if kind == Kind.TRANSFER:
            return self.renamings[renaming][argument]
        return argument

    def _compute_outcomes(self, node: int, kind: Kind, argument: int) -> Iterator[Outcome]:
        """Translate the event to the representative of the node's class, and translate the results back.

        The core therefore runs once for the whole symmetry class.
        """
        symmetry_class, renaming = divmod(node, self.renaming_count)
        argument = self.renamed_argument(self.inverse[renaming], kind, argument)
        renamed_message = self.renamed_messages[renaming]
        for result in self._results_at_representative(symmetry_class, kind, argument):
            next_node = self.renamed_node(renaming, self.node_number(result.model))
            sent = tuple([renamed_message[self.message_number(message)] for message in result.sent])
            observation = self._renamed_observation(renaming, result.observation)
            yield Outcome(result.io_mode, next_node, sent, observation, result.violation)

    def _results_at_representative(self, symmetry_class: int, kind: Kind, argument: int) -> list[StepResult]:
        """Execute an event on the core, unless its results are known. ``argument`` is as for ``outcomes``."""
        key = (symmetry_class, kind, argument)
        results = self._representative_results.get(key)
        if results is None:
            model = self._representatives[symmetry_class]
            if kind == Kind.DELIVER:
                move = Move(kind, model.config.node_id, self.messages[argument])
            else:
                move = Move(kind, model.config.node_id, number=argument)
            results = self._representative_results[key] = execute_move(self.scope, model, move)
        return results

    def _renamed_observation(self, renaming: int, observation: Observation | None) -> int | None:
        if observation is None:
            return None
        if renaming != IDENTITY:
            observation = rename(observation, self._id_maps[renaming])
        return self.observation_number(observation)

    def without_commit_hint(self, node: int) -> int:
        """Return the node state without the commit index on its disk, which only a restart reads."""
        cleared = self._without_commit_hint.get(node)
        if cleared is None:
            cleared = self.node_number(without_commit_hint(self.model(node)))
            self._without_commit_hint[node] = cleared
        return cleared

    # --- histories and checks --------------------------------------------------------------------------

    def after_observation(self, history: int, observation: int) -> int | Violation:
        """Return the history after an observation, or the violation if the observation contradicts it."""
        key = (history, observation)
        result = self._after_observation.get(key)
        if result is None:
            try:
                updated = update_history(self.histories[history], self.observations[observation])
                result = self.history_number(updated)
            except RuleViolation as violation:
                result = Violation(violation.rule, violation.text)
            self._after_observation[key] = result
        return result

    def with_read(self, history: int, context: int) -> int:
        """Return the history after a read request."""
        return self.history_number(with_read(self.histories[history], context))

    def renamed_history(self, renaming: int, history: int) -> int:
        """Return the number of a history after ``renaming``."""
        key = (renaming, history)
        number = self._renamed_histories.get(key)
        if number is None:
            renamed = rename(self.histories[history], self._id_maps[renaming])
            number = self._renamed_histories[key] = self.history_number(renamed)
        return number

    def check_against_peers(
        self, observation: int, moved_position: int, nodes: tuple[int, ...]
    ) -> Violation | None:
        """Check log matching and match indexes after a move. Return the first violation, or None.

        Args:
            moved_position: The position of the node that produced ``observation``.
            nodes: The states of all nodes after the move, by position.
        """
        changes = self.observations[observation]
        moved_id = moved_position + 1
        if changes.log_changed:
            for position, other in enumerate(nodes):
                if position != moved_position and not self._logs_agree(nodes[moved_position], other):
                    description = f"members {moved_id} and {position + 1} share an entry but differ before it"
                    return Violation("log matching", description)
        for peer_id, match_index in changes.matches:
            leader = self.model(nodes[moved_position]).state
            peer = self.model(nodes[peer_id - 1]).state
            if not match_index_valid(leader, peer, match_index):
                return Violation(
                    "match index",
                    f"leader {moved_id} has an incorrect match index {match_index} for member {peer_id}",
                )
        return None

    def _logs_agree(self, node: int, other: int) -> bool:
        key = (node, other) if node < other else (other, node)
        agree = self._log_agreement.get(key)
        if agree is None:
            agree = logs_agree(self.model(node).state.log, self.model(other).state.log)
            self._log_agreement[key] = agree
        return agree

    # --- reductions of the messages in flight ----------------------------------------------------------

    def is_dead(self, message: int, node: int, may_crash: bool) -> bool:
        """Return whether a message is a reply that can never affect its receiver ``node`` again."""
        key = (message, node, may_crash)
        is_dead = self._is_dead.get(key)
        if is_dead is None:
            is_dead = _is_dead_reply(self.messages[message], self.model(node), may_crash)
            self._is_dead[key] = is_dead
        return is_dead

    def normalized_message(self, message: int, node: int) -> int:
        """Return the message that stands for all that are permanently equivalent to this one at ``node``."""
        key = (message, node)
        normalized = self._normalized_messages.get(key)
        if normalized is None:
            normalized = self._normalized_messages[key] = self._compute_normalized_message(message, node)
        return normalized

    def _compute_normalized_message(self, number: int, node: int) -> int:
        """Erase the fields of a vote request or reply that can no longer matter to its receiver ``node``.

        Return the number of the resulting message, which is ``number`` if there is nothing to erase.
        """
        message = self.messages[number]
        receiver = self.model(node)
        # The tests below read the durable state, which lags behind the core's during a slow write.
        if receiver.pending_writes:
            return number
        if isinstance(message, VoteRequest):
            has_candidacy = message.term != 0  # ``_without_candidacy`` sets the term to 0
            if has_candidacy and _is_obsolete(message, receiver) and self._is_only_rejected(number, node):
                message = _without_candidacy(message)
            return self.message_number(_without_stale_commit(message, receiver))
        if isinstance(message, VoteReply) and _conveys_only_commit(message, receiver):
            # Any fixed sender would do, but the receiver's own ID preserves the symmetry of its peers.
            return self.message_number(replace(message, sender=message.to))
        return number

    def _is_only_rejected(self, vote_request: int, node: int) -> bool:
        """Return whether the node responds to a vote request without changing, and grants no vote."""
        replies = [self.messages[reply] for reply in self.echo_responses(vote_request, node)]
        is_granted = any(isinstance(reply, VoteReply) and reply.vote_granted for reply in replies)
        return bool(replies) and not is_granted

    def echo_responses(self, message: int, node: int) -> tuple[int, ...]:
        """Return the responses to a message if its delivery changes no state and uses no budget, or ()."""
        key = (message, node)
        responses = self._echo_responses.get(key)
        if responses is None:
            responses = ()
            for outcome in self.outcomes(node, Kind.DELIVER, message):
                if is_echo(outcome, node):
                    responses += outcome.sent
            self._echo_responses[key] = responses
        return responses

    def fixed_responses(self, message: int, node: int, may_crash: bool) -> tuple[int, ...] | None:
        """Return the responses to a request that can no longer affect its receiver, or None if it still can.

        Such a request can be processed immediately, because a later delivery would have the same result.

        Args:
            may_crash: Whether the budget allows another crash.
        """
        key = (message, node, may_crash)
        try:
            return self._fixed_responses[key]
        except KeyError:
            responses = self._fixed_responses[key] = self._compute_fixed_responses(message, node, may_crash)
            return responses

    def _compute_fixed_responses(self, message: int, node: int, may_crash: bool) -> tuple[int, ...] | None:
        """Return the responses to a redundant request, if the core confirms that it changes nothing.

        Return None if the request may still affect its receiver, and () if it is redundant and gets no
        response.
        """
        if not _is_redundant_request(self.messages[message], self.model(node), self.scope.terms, may_crash):
            return None
        outcomes = self.outcomes(node, Kind.DELIVER, message)
        fault_free, *further_fault_free = [outcome for outcome in outcomes if outcome.io_mode == IoMode.DONE]
        if further_fault_free or not is_echo(fault_free, node):
            return None
        return fault_free.sent


def is_echo(outcome: Outcome, node: int) -> bool:
    """Return whether a delivery in the state ``node`` has no effect other than a response."""
    return (
        outcome.io_mode == IoMode.DONE
        and outcome.next_node == node
        and outcome.observation is None
        and outcome.violation is None
    )


def _all_renamings(symmetric_ids: list[int], node_count: int) -> list[tuple[int, ...]]:
    """Return each permutation of ``symmetric_ids`` as the new ID by old ID. The identity is first."""
    renamings = []
    for permuted_ids in permutations(symmetric_ids):
        new_ids = dict(zip(symmetric_ids, permuted_ids, strict=True))
        renamings.append(tuple([new_ids.get(node_id, node_id) for node_id in range(node_count + 1)]))
    return renamings


def _composition_table(renamings: list[tuple[int, ...]]) -> list[list[int]]:
    """Return a table whose ``[second][first]`` is the number of the renaming that applies both."""
    numbers = {new_ids: number for number, new_ids in enumerate(renamings)}
    table = []
    for second in renamings:
        compositions = [tuple([second[node_id] for node_id in first]) for first in renamings]
        table.append([numbers[new_ids] for new_ids in compositions])
    return table


def _is_redundant_request(message: Message, receiver: NodeModel, max_term: int, may_crash: bool) -> bool:
    """Return whether a leader's request tells the receiver nothing new, and always gets the same response.

    A response carries the receiver's term, so it is constant only in ``max_term``, the scope's last term. A
    vote request never qualifies, because its rejection carries the commit index at the time of delivery.
    """
    if receiver.pending_writes or not isinstance(message, AppendRequest | HeartbeatRequest):
        return False
    term = receiver.hard_state.current_term
    # The receiver rejects a request from an earlier term without changing its state.
    if term == max_term and message.term < term:
        return True
    if may_crash:  # after a restart, the request would tell the receiver the leader and the commit index
        return False
    if isinstance(message, AppendRequest):
        return term == max_term and _has_entries(receiver, message)
    # A quiet heartbeat only announces a commit index. It gets no response, so any term qualifies.
    is_from_known_leader = receiver.state.leader_id == message.sender and message.term == term
    return message.quiet and is_from_known_leader and message.leader_commit <= receiver.state.commit_index


def _has_entries(receiver: NodeModel, request: AppendRequest) -> bool:
    """Return whether the disk already has the request's entries, which this term's leader cannot truncate."""
    log = receiver.disk
    return (
        request.term == receiver.hard_state.current_term
        and log.last_index >= request.prev_log_index + len(request.entries)
        and log.term_at(request.prev_log_index) == request.prev_log_term
        and all(log.term_at(entry.index) == entry.term for entry in request.entries)
    )


def _is_dead_reply(message: Message, receiver: NodeModel, may_crash: bool) -> bool:
    """Return whether a message is a reply for an earlier term, or for a role that the receiver has left."""
    # The durable term, which is compared below, may lag behind the core's during a slow write.
    if not isinstance(message, VoteReply | AppendReply | HeartbeatReply) or receiver.pending_writes:
        return False
    if receiver.state.released_index < receiver.state.commit_index:
        return False  # just restarted: any message makes it apply its committed entries
    if isinstance(message, VoteReply):
        return _is_dead_vote_reply(message, receiver, may_crash)
    term = receiver.hard_state.current_term
    if message.term != term:
        return message.term < term
    # Only a leader uses replies to appends and heartbeats. A candidate may still become this term's leader.
    return receiver.state.role in (Role.FOLLOWER, Role.PRE_CANDIDATE)


def _is_dead_vote_reply(reply: VoteReply, receiver: NodeModel, may_crash: bool) -> bool:
    """Return whether a reply is for an election that is over, and cannot raise the commit index either."""
    # A PreVote does not raise the term, so the node may start another one in this term, and count the reply
    # then.
    if reply.pre_vote:
        return False
    term = receiver.hard_state.current_term
    if reply.term != term:
        return reply.term < term
    is_election_over = receiver.state.role != Role.CANDIDATE  # a node is a candidate only once in a term
    return is_election_over and not _may_raise_commit(reply, receiver, may_crash)


def _is_obsolete(request: VoteRequest, receiver: NodeModel) -> bool:
    """Return whether the receiver's durable term or vote rules out a vote for this request forever."""
    hard_state = receiver.hard_state
    if request.term < hard_state.current_term:
        return True
    # A vote binds the receiver only in a real election, and not in a PreVote.
    has_voted_for_other = hard_state.voted_for not in (0, request.sender)
    return request.term == hard_state.current_term and has_voted_for_other and not request.pre_vote


def _without_candidacy(request: VoteRequest) -> VoteRequest:
    """Erase the candidate's term and log. The result is always rejected, and still has the commit index."""
    return VoteRequest(
        sender=request.sender,
        to=request.to,
        term=0,
        last_log_index=0,
        last_log_term=0,
        pre_vote=request.pre_vote,
        commit_index=request.commit_index,
        commit_term=request.commit_term,
    )


def _without_stale_commit(request: VoteRequest, receiver: NodeModel) -> VoteRequest:
    """Clear the request's commit index if the receiver has durably recorded at least as much."""
    if request.commit_index > receiver.hard_state.commit_index:
        return request
    return replace(request, commit_index=0, commit_term=0)


def _conveys_only_commit(reply: VoteReply, receiver: NodeModel) -> bool:
    """Return whether a vote rejection conveys only a commit index, so that its sender is irrelevant."""
    is_rejection = not reply.vote_granted and not reply.pre_vote
    is_election_over = (
        reply.term == receiver.hard_state.current_term and receiver.state.role != Role.CANDIDATE
    )
    return is_rejection and is_election_over


def _may_raise_commit(rejection: VoteReply, receiver: NodeModel, may_crash: bool) -> bool:
    """Return whether a vote rejection may raise the receiver's commit index, now or after a crash."""
    if may_crash:
        return rejection.commit_index > receiver.hard_state.commit_index
    return receiver.state.leadership is None and rejection.commit_index > receiver.state.commit_index
