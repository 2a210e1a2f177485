"""Connections of every kind: dialing, listening, sending, retrying, and the limits on their number.

The protocols on a connection belong in ``peers``, ``server`` and ``client``, and encryption in ``tls``.
"""
