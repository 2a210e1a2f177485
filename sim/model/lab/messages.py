"""Convert between lab and core messages. Invalid fields raise at the line that sends the message."""

from __future__ import annotations

from collections.abc import Iterable

from tercet.core import raft

from .server import AppendEntries, AppendReply, Entry, LabMessage, RequestVote, VoteReply

__all__ = ["from_message", "to_entries", "to_message"]


def to_message(sender: int, to: int, rpc: LabMessage) -> raft.Message:
    """Convert a lab message to a core message.

    Raises:
        TypeError, ValueError: A field has an invalid value.
    """
    for name, value in rpc._asdict().items():
        if name in ("vote_granted", "success"):
            if not isinstance(value, bool):
                raise TypeError(f"{type(rpc).__name__}.{name} must be True or False, got {value!r}")
        elif name != "entries" and (type(value) is not int or value < 0):
            raise TypeError(f"{type(rpc).__name__}.{name} must be an int >= 0, got {value!r}")
    match rpc:
        case RequestVote():
            return raft.VoteRequest(
                sender=sender, to=to, term=rpc.term, last_log_index=rpc.last_log_index,
                last_log_term=rpc.last_log_term,
            )  # fmt: skip
        case VoteReply():
            return raft.VoteReply(sender=sender, to=to, term=rpc.term, vote_granted=rpc.vote_granted)
        case AppendEntries():
            return raft.AppendRequest(
                sender=sender, to=to, term=rpc.term, prev_log_index=rpc.prev_log_index,
                prev_log_term=rpc.prev_log_term, leader_commit=rpc.leader_commit,
                entries=to_entries(rpc.entries, rpc.prev_log_index + 1),
            )  # fmt: skip
        case AppendReply():
            return raft.AppendReply(
                sender=sender, to=to, term=rpc.term, success=rpc.success, match_index=rpc.match_index
            )
    raise TypeError(f"not one of the lab's messages: {rpc!r}")


def from_message(message: raft.Message) -> LabMessage:
    """Convert a core message to a lab message."""
    match message:
        case raft.VoteRequest():
            return RequestVote(message.term, message.last_log_index, message.last_log_term)
        case raft.VoteReply():
            return VoteReply(message.term, message.vote_granted)
        case raft.AppendRequest():
            entries = tuple([Entry(entry.term, entry.data.decode()) for entry in message.entries])
            return AppendEntries(
                message.term, message.prev_log_index, message.prev_log_term, entries, message.leader_commit
            )
        case raft.AppendReply():
            return AppendReply(message.term, message.success, message.match_index)
    raise TypeError(f"no lab equivalent for {message!r}")


def to_entries(entries: Iterable[Entry], first: int) -> tuple[raft.Entry, ...]:
    """Convert lab entries to core entries starting at index ``first``. Raise ``TypeError`` for other
    values.
    """
    found = []
    for index, entry in enumerate(entries, first):
        if not (isinstance(entry, Entry) and type(entry.term) is int and isinstance(entry.command, str)):
            raise TypeError(f"a log entry must be Entry(term: int, command: str), got {entry!r}")
        found.append(raft.Entry(entry.term, index, entry.command.encode()))
    return tuple(found)
