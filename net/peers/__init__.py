"""Communication between members: connections, framing and snapshot transfer.

The encoding of frames belongs in ``core.wire.peer``, and client connections in ``server``.
"""
