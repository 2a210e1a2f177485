"""HTML reports that explain a single failed run to readers who do not know the project.

Stepping through Raft messages belongs in ``player``.
"""
