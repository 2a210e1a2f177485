"""The MVCC key-value store: side-effect-free evaluation at a revision, and deltas that advance it."""
