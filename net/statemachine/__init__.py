"""User state machines: the leader runs a command once, and Raft replicates the rows that it changed.

    call -> router -> leader -> evaluator -> entry with the changed rows -> Raft -> ``core.machine_rows``
                                    |
                               transaction: the only place where user code runs

``base``, ``declare`` and ``definition`` describe a class; ``codec``, ``table`` and ``layout`` turn its state
into rows.

This package needs no node. The router, the leader, the rollout of versions and queries belong in
``server.machines``.
"""
