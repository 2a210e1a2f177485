"""User state machines: the leader runs a command once, and Raft replicates the rows that it changed.

    call -> router -> leader -> evaluator -> entry with the changed rows -> Raft -> ``core.machine_rows``
                                    |
                               transaction: the only place where user code runs

``base``, ``declare`` and ``definition`` describe a class; ``codec``, ``table`` and ``layout`` turn its state
into rows.

This package needs no node. The router, the leader, the rollout of versions and queries belong in
``server.machines``.

Terms used throughout the package:

- A *group* is a named, ordered set of rows (``layout``).
- A *shape* describes the structure of a type without referring to any class (``shape``).
- The *active schema* is the stored description of the class that may serve a state machine (``schema``).
- *Plain data* is a value that was decoded without its type: a record is a dict, a set or tuple is a list.
- A *step* is what one deployment does to older values. The *stamp* of a value tells which steps it has had.
- A *hidden* field or attribute is stored, but the active class lacks it, as after a rollback.
- A *suspect* is a call that may have stopped an earlier leader, so its attempts are counted (``attempts``).
"""
