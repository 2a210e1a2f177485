"""The Raft lab: test a student's implementation of the paper's figure 2 with the random search."""

__all__ = ["LAB_WORLD"]

#: The ``Header.world`` of lab traces, which do not involve Tercet's Raft core.
LAB_WORLD = "lab"
