"""Explicit-state model checking of a small scope: BFS with state hashing and symmetry reduction.

The modules of this package share these terms:

- *Scope*: the bounds of a search. The *budget* is the part of them that a run has not used yet.
- *Move*: one event at one node, such as a delivery or a timeout. A list of moves is a run.
- *Node state*: the Raft state and the disk of one node.
- *Cell*: a node state and its inbox, which holds the messages in flight to that node.
- *Observation*: the changes of a move that the safety properties constrain, such as an election.
- *Safety history*: the past elections and commits, and the pending reads.
- *Global state*: the budget, the safety history and one cell for each node.
- *Position*: a node's index in a global state's cells, which is its ID minus 1.
- *Renaming*: a permutation of node IDs. Values that differ only by one form a *symmetry class*.
- *Echo*: a delivery that changes nothing, except that the receiver responds.
"""
