"""Renderers for Raft traces: text, SVG, CBOR and the view model of the player.

These are pure functions. The format belongs in ``core.trace``, and servers and commands in ``player``.
"""
