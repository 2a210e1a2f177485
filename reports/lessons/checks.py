"""The checks of a running lesson: every command has an effect, and every expectation holds."""

from __future__ import annotations

from typing import Final

from tercet.core.raft import Role
from tercet.core.raft.rejections import RULES
from tercet.core.suggest import unknown_name_message
from tercet.core.trace import Note, Step
from tercet.sim.model.transcript import BadCommand, InteractionEnv, Transcript

_NO_MESSAGE: Final = "no message is in flight; remove it, or first make a member send one, as with `tick 1`"
_ONLY_PRINTS: Final = "a lesson does not show its output; remove it, or check the state with `expect`"
_ALREADY_SO: Final = "it is already stalled, or already released; remove it, or check the member's number"

#: Command -> the reason why it can leave everything unchanged, and the remedy.
_NO_EFFECT: Final = {
    "cluster": "the same cluster has just started; remove it",
    "crash": "the member is already down; remove it, or `restart` the member first",
    "restart": "the member has just started; remove it, or `crash` the member first",
    "cut": "these links are already cut, or there are none; remove it, or name other members",
    "heal": "no such link is cut; remove it, or `cut` the link first",
    "late": "the message is already the last to be delivered; remove it, and `deliver` the message later",
    "compact": "the snapshot already covers all applied entries; remove it, or first commit an entry",
    "without": "the rule is already disabled; remove it",
    **dict.fromkeys(("settle", "lose"), _NO_MESSAGE),
    **dict.fromkeys(("disk", "apply", "install"), _ALREADY_SO),
    **dict.fromkeys(("state", "log", "members", "progress", "digest"), _ONLY_PRINTS),
}

#: The commands that make a request of one member, which may reject it.
_REQUESTS: Final = ("propose", "read", "change", "transfer", "compact", "campaign")

#: The roles in an expectation.
_ROLES: Final = (*(role.name.lower() for role in Role), "down")

#: The numbers in an expectation.
_VARIABLES: Final = ("term", "vote", "leader", "last", "last_term", "commit", "timer", "sent")


def run_with_effect(transcript: Transcript, command: str) -> str:
    """Run a command. If it is a request that the member rejects, return the rule's name, and otherwise "".

    Raises:
        BadCommand: The command fails or has no effect.
    """
    env = transcript.env
    word, *arguments = command.removeprefix("quietly ").split()
    # An unknown command is rejected below, when the transcript runs it.
    if word in transcript.commands:
        _check_precondition(env, command, word, arguments)
    state_before = _state_of(env)
    first_new = len(env.records)
    transcript.run([command])
    steps = [record for record in env.records[first_new:] if isinstance(record, Step)]
    rejections = [rejection.rule for step in steps for rejection in step.effects.rejections]
    has_acted = any(step.effects.send or step.effects.hard_state or step.effects.entries for step in steps)
    # A request counts as rejected only if no step of the command has sent or persisted anything.
    if word in _REQUESTS and rejections and not has_acted:
        return rejections[0]
    has_served_read = any(step.effects.reads for step in steps)  # a read under a lease changes no state
    if _state_of(env) == state_before and not has_served_read:
        reason = _NO_EFFECT.get(word, "no member, message or link changes; remove it, or check its arguments")
        raise BadCommand(f"{command!r} has no effect: {reason}")
    return ""


def _check_precondition(env: InteractionEnv, command: str, word: str, arguments: list[str]) -> None:
    """Reject a command that would change the state, but not in the way that its name suggests.

    ``word`` is the name of the command, and ``arguments`` are its other words.
    """
    if not env.peers and word != "cluster":
        raise BadCommand(f"{command!r}: there is no cluster yet; start with `cluster 1 2 3`")
    named_peers = [env.peers[node] for node in map(env.number, arguments) if node in env.peers]
    if word == "join" and named_peers:
        raise BadCommand(f"{command!r}: the member exists; use a new number, or `wipe` to erase its disk")
    if word == "campaign" and any(peer.state and peer.state.role == Role.LEADER for peer in named_peers):
        raise BadCommand(
            f"{command!r} has no effect: the member is the leader, which has no election timeout; "
            "name another member, or send heartbeats with `tick`"
        )
    stalls_component = word in ("disk", "apply", "install") and "hold" in arguments
    if stalls_component and any(not peer.state for peer in named_peers):
        raise BadCommand(f"{command!r} has no effect: the member is down; `restart` it first")
    if word == "change":
        _check_change(env, command, arguments)
    last_record = env.records[-1] if env.records else None
    follows_without = isinstance(last_record, Note) and last_record.kind == "rule"
    if word == "cluster" and follows_without:
        raise BadCommand(
            f"{command!r} enables all rules again, so the `without` before it has no effect; swap the two"
        )


def _check_change(env: InteractionEnv, command: str, arguments: list[str]) -> None:
    """Reject a change that adds an existing voter or removes an unknown member, which the core accepts."""
    configurations = [peer.state.configuration for peer in env.peers.values() if peer.state]
    for argument in arguments:
        sign = argument[0]  # as in "+4" or "-2"
        node = env.number(argument[1:])
        is_voter = bool(configurations) and all(node in config.voters for config in configurations)
        if sign == "+" and is_voter:
            raise BadCommand(f"{command!r} has no effect: n{node} is already a voter; `join` a new member")
        is_known = node in env.peers or any(node in config.members for config in configurations)
        if sign == "-" and not is_known:
            raise BadCommand(f"{command!r} has no effect: there is no member n{node}; name an existing one")


def _state_of(env: InteractionEnv) -> object:
    """Return a value that is equal before and after a command only if the command has changed nothing."""
    members = {
        node: (peer.state, peer.disk.hard_state, tuple(peer.disk.entries)) for node, peer in env.peers.items()
    }
    return members, tuple(env.in_flight), env.conditions()


def explain_rejection(command: str, rule: str) -> str:
    """Return the error message for a request that was rejected, although its stage does not expect that."""
    remedy = "Change it or the commands before it"
    if rule.endswith("/no-leader"):
        remedy = "First elect one, as with `campaign 1` and `settle`"
    return (
        f"{command!r} has no effect, because the member rejects it: {RULES[rule].sentence} {remedy}. "
        f"If the lesson intends this, add `expect: 'rejected: {rule}'`"
    )


def check_expectation(transcript: Transcript, expectation: str, first_record: int) -> None:
    """Check one line of ``expect``, after a stage whose records start at the position ``first_record``.

    The line starts with `broken:`, `rejected:` or a member. It holds if each of its other words occurs in the
    violation, among the rules of the stage's rejections, or in the member's state, respectively.

    Raises:
        BadCommand: The line is malformed, or does not hold.
    """
    env = transcript.env
    subject, _, rest = expectation.partition(":")
    words = rest.split()
    if subject == "broken":
        actual = env.violation or "no violation"
        holds = bool(env.violation) and set(words) <= set(actual.split())
    elif not words:
        raise BadCommand(f"cannot parse the expectation {expectation!r}; write it as in `1: leader term=2`")
    elif subject == "rejected":
        steps = [record for record in env.records[first_record:] if isinstance(record, Step)]
        rejections = sorted({rejection.rule for step in steps for rejection in step.effects.rejections})
        actual = " ".join(rejections) or "no rejected request"
        holds = set(words) <= set(rejections)
    else:
        actual = _member_state(transcript, subject.strip())
        for word in words:
            _check_word(word)
        holds = set(words) <= set(actual.split())
    if holds:
        return
    remedy = "change the commands or the expectation"
    if env.in_flight:
        remedy += ". Messages are still in flight, and arrive only with `deliver` or `settle`"
    raise BadCommand(f"expected {expectation!r}, got {actual!r}; {remedy}")


def _member_state(transcript: Transcript, member: str) -> str:
    """Return the line that the command ``state`` prints for a member, with the other ``_VARIABLES``."""
    if not transcript.env.number(member):
        raise BadCommand(
            f"an expectation starts with one member, `broken` or `rejected`, not with {member!r}"
        )
    node = transcript.env.node(member)
    printed = next(line for line in transcript.run(["state"]).splitlines() if line.startswith(f"{node}:"))
    state = transcript.env.peers[node].state
    if state is None:
        return printed
    sent_count = sum(message.sender == node for message in transcript.env.in_flight)
    return f"{printed} last_term={state.log.last_term} timer={state.election_elapsed} sent={sent_count}"


def _check_word(word: str) -> None:
    """Check that a word of an expectation is a role, or a variable with its value."""
    name, equals, value = word.partition("=")
    if not equals and word not in _ROLES:
        choices = (*_ROLES, *(f"{variable}=N" for variable in _VARIABLES))
        raise BadCommand(unknown_name_message("state", word, choices))
    if equals and name not in _VARIABLES:
        raise BadCommand(unknown_name_message("variable", name, _VARIABLES))
    if equals and not value.isdecimal():
        raise BadCommand(f"{word!r} needs a number; write it as in `{name}=1`, and separate words by spaces")
