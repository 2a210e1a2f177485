"""Model checking of the bare Raft core, without drivers: random and exhaustive search, transcripts.

Simulations that run the drivers belong in ``run`` and ``testbed``.
"""
