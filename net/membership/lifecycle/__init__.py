"""Drivers of ``core.lifecycle``: ``start`` before a node takes part in Raft, and ``running`` afterward."""
