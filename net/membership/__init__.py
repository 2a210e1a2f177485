"""How a node gets and loses its place in a cluster: bootstrap, discovery, joining, promotion and leaving.

Recovery from a lost quorum is here too. ``starting`` executes the decisions of ``core.start``. Reading the
data directory belongs in ``directory`` and ``startup``.
"""
