"""Describe what only the steps of a lab trace have: rounds, a student's own messages, and ``on_apply``."""

from __future__ import annotations

from tercet.core.raft import (
    AppendReply,
    AppendRequest,
    Applied,
    ChangeKind,
    Message,
    ProposeConfChange,
    ProposeRequest,
    ReadIndex,
    Receive,
    Role,
    SnapshotInstalled,
    Tick,
    VoteReply,
)
from tercet.core.trace import Start, Step
from tercet.sim.model.lab import OWN_MESSAGE

from ..i18n import Phrase, join_phrases
from .describe import Name, configuration_text, message_text
from .entry_labels import entry_label

__all__ = ["LabSteps", "is_own_message", "lab_message_text"]


class LabSteps:
    """Describes the steps of one lab trace, which must be passed in order."""

    def __init__(self, name: Name) -> None:
        self._name = name
        self._rounds: dict[tuple[int, int], int] = {}  # of the latest message, by sender and receiver
        self._start: tuple[int, int] | None = None  # the server and time of a start that no step has followed

    def started(self, start: Start) -> None:
        """Note that a server starts."""
        self._start = start.node, start.time_ns

    def describe(
        self, step: Step, term: int, old_role: int, role: int, title: Phrase, details: list[Phrase]
    ) -> tuple[Phrase, list[Phrase], bool]:
        """Return a step's title and details, and whether to show it even if it changes no state.

        Args:
            term: The server's term before the step.
            old_role, role: Its role before and after the step.
            title, details: The description that the step would have in any other trace.
        """
        event = step.event
        is_notable = False
        follows_start = self._start == (step.node, step.time_ns)
        self._start = None
        if isinstance(event, Tick):
            # The lab records a tick only if a timer expires, or if ``on_start`` has done something.
            if follows_start:
                title = "runs on_start"
            elif old_role == Role.LEADER:
                title = "its heartbeat timer expires"
            else:
                title = "its election timeout expires"
        elif isinstance(event, Applied) and step.effects.committed:
            title = "applies entry {0}: {1}", event.index, entry_label(step.effects.committed[0], self._name)
            details = [each for each in details if each[0] != "applies {0}"]
        elif isinstance(event, SnapshotInstalled):  # also after a restart
            title = "restores its state machine from its snapshot at index {0}", event.index
        elif isinstance(event, ReadIndex):
            title = "runs on_read"
        elif isinstance(event, ProposeConfChange):
            change = event.change.changes[0]
            if change.kind == ChangeKind.ADD_VOTER:
                title = "client request: {0}", ("add {0} as a member", self._name(change.node_id))
        elif isinstance(event, Receive):
            message = event.message
            title = "receives from {0}: {1}", self._name(message.sender), lab_message_text(message)
            link = (message.sender, message.to)
            number = _round(message)
            is_notable = is_own_message(message) or number not in (0, self._rounds.get(link))
            is_notable |= isinstance(message, VoteReply) and message.vote_granted and role == Role.CANDIDATE
            self._rounds[link] = number
            if message.term < term and not is_own_message(message):  # the lab cannot interpret those
                details = [("stale message from term {0}", message.term), *details]
        if (configuration := step.effects.configuration) is not None:
            voters = configuration_text(configuration, self._name)
            members: Phrase = "members: {0}", join_phrases([*map(self._name, configuration.voters)])
            details = [members if each == voters else each for each in details]
        receivers: dict[Phrase, list[Phrase]] = {}
        for sent in filter(is_own_message, step.effects.send):
            receivers.setdefault(message_text(sent), []).append(self._name(sent.to))
        details = details + [("sends {0} to {1}", text, join_phrases(to)) for text, to in receivers.items()]
        return title, details, is_notable or bool(details)


def is_own_message(message: Message) -> bool:
    """Return whether a message stands for one of a class that the student defined."""
    return isinstance(message, ProposeRequest) and any(
        data.startswith(OWN_MESSAGE) for data in message.entries
    )


def lab_message_text(message: Message) -> Phrase:
    """Describe a message of the lab, with its ``round`` unless that is 0."""
    text = message_text(message)
    number = _round(message)
    return ("{0}, round={1}", text, number) if number else text


def _round(message: Message) -> int:
    return message.session if isinstance(message, AppendRequest | AppendReply) else 0
