"""Servers that somebody writes by figure 2 of the Raft paper, played as the core is."""

__all__ = ["LAB_WORLD"]

#: The ``Header.world`` of their traces: the core of this project has no part in them.
LAB_WORLD = "lab"
