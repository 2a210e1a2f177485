"""Explicit-state model checking of a small scope: BFS with state hashing and symmetry reduction."""
