"""The Raft node driver: one task steps one core and handles proposals, reads, persistence and apply.

The node knows nothing of RPCs or sockets. Services belong in ``server``, and connections in ``peers``.
"""
