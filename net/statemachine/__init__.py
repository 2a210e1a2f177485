"""User state machines: the leader runs a command once, and Raft replicates the rows that it changed.

    call -> router -> leader -> evaluator -> entry with the changed rows -> Raft -> ``core.machine_rows``
                                    |
                               transaction: the only place where user code runs

``base``, ``declare`` and ``definition`` describe a class; ``codec``, ``table`` and ``layout`` turn its state
into rows. ``rollout`` decides which version is active, and ``queries`` serves reads on any member.
"""
