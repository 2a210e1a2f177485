"""The MVCC key-value store: side-effect-free evaluation at a revision, and deltas that advance it.

Watch streams belong in ``net.server``, and commits to disk in ``net.storage``.
"""
