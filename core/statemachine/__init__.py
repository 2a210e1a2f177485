"""User-defined state machines: declared as classes, stored as rows, and driven by the shared Raft log."""
