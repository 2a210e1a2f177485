"""The types for writing your own Raft server. Start with ``tercet lab new`` and see ``docs/lab.md``."""

from tercet.sim.model.lab.server import (
    AppendEntries,
    AppendReply,
    Entry,
    RequestVote,
    Role,
    Server,
    VoteReply,
)

__all__ = ["AppendEntries", "AppendReply", "Entry", "RequestVote", "Role", "Server", "VoteReply"]
