"""What a server of your own is made of: ``tercet lab new`` begins one, ``docs/lab.md`` tells the rest."""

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
