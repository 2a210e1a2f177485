"""The rules for terms, votes and the election timer. ``rules`` describes strict runs.

The checks allow two extensions. With PreVote, an election starts some time after the timeout, or not at all.
A server that may have a live leader can ignore RequestVote.

Source: Ongaro and Ousterhout 2014, sections 5.1, 5.2 and 5.4.1; sections 4.2.3 and 9.6 of Ongaro's thesis.
"""

from __future__ import annotations

from typing import Any

from tercet.core.raft import RaftState
from tercet.sim.checkers.invariants import RuleViolation

from .adapter import Incarnation, Persistent, is_majority, members_in, names
from .server import AppendEntries, AppendReply, InstallSnapshot, RequestVote, Role, VoteReply
from .validation import MESSAGES

__all__ = ["MAX_IDLE_TIMEOUTS", "ElectionRules"]

#: The number of election timeouts in a row that a member may skip.
MAX_IDLE_TIMEOUTS = 10
_FOLLOWER, _CANDIDATE, _LEADER = Role.FOLLOWER, Role.CANDIDATE, Role.LEADER


class ElectionRules:
    """Checks the elections of one run. Every method raises ``RuleViolation`` at the first broken rule.

    A run that is not strict calls only ``requesting`` and ``granting``.
    """

    def __init__(self, *, strict: bool, crashes: bool) -> None:
        self._strict, self._crashes = strict, crashes
        self._votes: dict[tuple[int, int], int] = {}  # by voter and term
        self._counting: dict[Incarnation, int] = {}  # the term of an election whose timeout has not expired
        self._voting: dict[Incarnation, int] = {}  # the latest term that it has adopted from RequestVote
        # A solution may never reset the timer, and instead skip the timeout that follows a heartbeat or vote.
        self._resets_timer = False
        self._must_skip: set[Incarnation] = set()

    # --- sending --------------------------------------------------------------------------------------------

    def requesting(self, node: Incarnation, request: RequestVote) -> None:
        """Check RequestVote at the moment when a server sends it."""
        self._check_vote(node, node.me, request.term)
        log, snapshot = node.server.log, node.server.snapshot
        actual = (snapshot.last_index + len(log), log[-1].term if log else snapshot.last_term)
        if self._strict and request[1:] != actual:
            text = f"n{node.me} sends {request}, but its last entry has index {actual[0]}"
            raise RuleViolation("election restriction", f"{text} and term {actual[1]}")

    def granting(self, node: Incarnation, candidate: int, term: int) -> None:
        """Check a vote at the moment when a server sends it."""
        request, state = node.received and node.received.message, node.state
        if self._strict and isinstance(request, RequestVote):
            if request.term < state.current_term:
                text = f"n{node.me} in term {state.current_term} grants a request from term {request.term}"
                raise RuleViolation("stale request", text)
            is_repeated = self._votes.get((node.me, request.term)) == candidate
            if not _is_up_to_date(request, state) and not is_repeated:
                end = f"index {state.log.last_index}, term {state.log.last_term}"
                text = f"n{node.me}, whose log ends at {end}, grants {request}"
                raise RuleViolation("election restriction", text)
        self._check_vote(node, candidate, term)

    def _check_vote(self, node: Incarnation, candidate: int, term: int) -> None:
        earlier = self._votes.setdefault((node.me, term), candidate)
        if self._strict and earlier != candidate:
            text = f"n{node.me} votes for n{earlier} and for n{candidate} in term {term}"
            raise RuleViolation("one vote", text)
        saved = node.saved
        if self._crashes and saved.term <= term and (saved.term, saved.vote) != (term, candidate):
            text = f"n{node.me} votes for n{candidate} in term {term}, but has saved term {saved.term} and "
            vote = f"a vote for n{saved.vote}" if saved.vote else "no vote"
            raise RuleViolation("promise before disk", text + vote)

    # --- receiving ------------------------------------------------------------------------------------------

    def received(self, node: Incarnation, before: RaftState, message: Any, timer_reset: bool) -> None:
        """Check the reaction to one of the lab's messages, at the end of its step."""
        kind, term, after = type(message), before.current_term, node.state
        if kind is AppendReply or kind is VoteReply:
            if before.role != (_LEADER if kind is AppendReply else _CANDIDATE):
                return  # to ignore a reply that the server no longer waits for is the same as to lose it
            if kind is VoteReply:
                self._check_count(node)
        elif message.term < term:
            _check_stale_request(node, before, message, timer_reset)
        elif kind is RequestVote:
            self._check_voter(node, before, message, timer_reset)
            if after.current_term == term and _may_have_leader(before):
                return
        else:
            self._check_follower(node, message, timer_reset)
        if message.term > term and (after.current_term != message.term or after.role != _FOLLOWER):
            text = f"n{node.me} receives {kind.__name__} from term {message.term}, and is then a "
            raise RuleViolation("higher term", f"{text}{_role(after)} in term {after.current_term}")

    def _check_count(self, node: Incarnation) -> None:
        term = node.state.current_term
        if node.state.role == _CANDIDATE and self._counting.get(node) == term and node.me in node.members:
            voters = {node.me, *node.voters.get(term, ())}
            if is_majority(voters, node.members):
                text = f"n{node.me} has the votes of {names(voters)} in term {term}, but remains a candidate"
                raise RuleViolation("election won", f"{text}; the members are {names(node.members)}")

    def _check_voter(self, node: Incarnation, before: RaftState, request: RequestVote, reset: bool) -> None:
        after = node.state
        is_new_term = before.current_term < request.term == after.current_term
        if is_new_term:
            self._voting[node] = request.term
        if any(reply.vote_granted for reply in node.sent(VoteReply)):
            if not after.voted_for:
                raise RuleViolation("one vote", f"n{node.me} grants its vote, but voted_for is None")
            if (is_new_term or not before.voted_for) and not reset:
                self._missed_reset(node, "when it grants its vote")
            return
        if reset and request.term == before.current_term:
            raise RuleViolation("election timer", f"n{node.me} resets its timer, but denies its vote")
        is_free = is_new_term or not (before.voted_for or before.leader_id)
        if is_free and self._voting.get(node) == request.term and _is_up_to_date(request, before):
            text = f"n{node.me} does not vote for {request}, although its own log is not more up-to-date"
            raise RuleViolation("vote denied", text)

    def _check_follower(
        self, node: Incarnation, request: AppendEntries | InstallSnapshot, reset: bool
    ) -> None:
        if node.state.role == _CANDIDATE:
            text = f"n{node.me} remains a candidate after a request from the leader of term {request.term}"
            raise RuleViolation("higher term", text)
        if reset:
            self._resets_timer = True
        else:
            self._missed_reset(node, f"for {type(request).__name__} from its leader")

    def _missed_reset(self, node: Incarnation, occasion: str) -> None:
        if self._resets_timer:
            raise RuleViolation("election timer", f"n{node.me} does not reset its timer {occasion}")
        self._must_skip.add(node)

    # --- timeouts and state ---------------------------------------------------------------------------------

    def timed_out(self, node: Incarnation, before: RaftState) -> None:
        """Check the reaction to an election timeout, at the end of its step."""
        if node.state.current_term == before.current_term:
            self._counting.pop(node, None)  # a candidate that returns to PreVote may discard its votes
        if node in self._must_skip and node.outbox:
            text = f"n{node.me} acts on a timer that it did not reset for its vote or its leader's request"
            raise RuleViolation("election timer", text)
        self._must_skip.discard(node)
        if node.idle_timeouts > MAX_IDLE_TIMEOUTS:
            text = f"n{node.me} has sent nothing during {node.idle_timeouts} election timeouts"
            raise RuleViolation("election start", f"{text}; the members are {names(node.members)}")

    def changed(self, node: Incarnation, before: RaftState, was: Persistent) -> None:
        """Check a step that changed the server's state from ``before`` and ``was``."""
        after, term = node.state, node.state.current_term
        if term != before.current_term:
            self._check_new_term(node, before)
        elif before.voted_for and not after.voted_for:
            raise RuleViolation("one vote", f"n{node.me} forgets its vote within term {term}")
        if after.voted_for:
            self._votes.setdefault((node.me, term), after.voted_for)
        if after.role == _LEADER and (before.role != _LEADER or before.current_term != term):
            if before.role == _FOLLOWER:
                text = f"n{node.me} becomes leader of term {term}, but was not a candidate"
                raise RuleViolation("not candidate", text)
            members = members_in(was.log, was.snapshot)
            voters = set(node.voters.get(term, ()))
            if after.voted_for == node.me:
                voters.add(node.me)
            if not is_majority(voters, members):
                text = f"n{node.me} becomes leader of term {term} with the votes of {names(voters)}"
                raise RuleViolation("election quorum", f"{text}; the members are {names(members)}")

    def _check_new_term(self, node: Incarnation, before: RaftState) -> None:
        after, term, cause = node.state, node.state.current_term, node.received
        asked = {sent.to for sent in node.outbox if type(sent.message) is RequestVote}
        if cause is not None and (type(cause.message) in MESSAGES or not asked):
            if after.role == _FOLLOWER and after.voted_for not in (0, cause.sender):
                text = f"n{node.me} enters term {term} with a vote for n{after.voted_for}"
                raise RuleViolation("old vote", text)
            return
        self._counting[node] = term
        text = f"n{node.me} starts an election in term {term}"
        if cause is None and term != before.current_term + 1:
            raise RuleViolation("election start", f"{text}, but its term was {before.current_term}")
        if after.role == _FOLLOWER:
            raise RuleViolation("election start", f"{text}, but remains a follower")
        if after.voted_for != node.me and node.me in node.members:
            raise RuleViolation("election start", f"{text}, but does not vote for itself")
        if missing := set(node.members) - asked - {node.me}:
            text += f", but sends no RequestVote to {names(missing)}"
            raise RuleViolation("election start", f"{text}; the members are {names(node.members)}")


def _check_stale_request(node: Incarnation, before: RaftState, request: Any, timer_reset: bool) -> None:
    after, term, is_vote = node.state, before.current_term, type(request) is RequestVote
    replies = node.sent(VoteReply if is_vote else AppendReply)
    has_changed = after.log is not before.log or any(
        getattr(after, name) != getattr(before, name) for name in ("role", "voted_for", "commit_index")
    )
    if has_changed or any(accepted for _, accepted, *_ in replies):
        what = "acts on"
    elif timer_reset:
        what = "resets its election timer for"
    elif any(reply.term != term for reply in replies):
        what = f"replies with term {replies[0].term} to"
    elif not replies and not (is_vote and _may_have_leader(before)):
        what = "sends no rejection for"
    else:
        return
    text = f"n{node.me} in term {term} {what} {type(request).__name__} from term {request.term}"
    raise RuleViolation("stale request", text)


def _may_have_leader(state: RaftState) -> bool:
    """Solutions differ in how long they trust a leader. Only a candidate has certainly stopped."""
    return state.role != _CANDIDATE


def _is_up_to_date(request: RequestVote, voter: RaftState) -> bool:
    return (request.last_log_term, request.last_log_index) >= (voter.log.last_term, voter.log.last_index)


def _role(state: RaftState) -> str:
    return Role(state.role).name.lower()
