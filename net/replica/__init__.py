"""The Raft driver: one task steps one core and handles proposals, reads, persistence and apply.

Start with these modules:

- ``loop``: ``RaftLoop``, the task that steps the core and executes its effects.
- ``replica``: ``Replica``, the status that the loop writes and all other components read.
- ``requests``: proposals and reads, from their admission to their result or their timeout.
- ``inbox``: the messages of peers and the events of drivers, until the loop takes them.
- ``fitness``: the verdict on whether this member completes its work.

This package knows nothing of RPCs or sockets. Services belong in ``server``, and connections in ``peers``.
"""
