"""Modules that import nothing else from ``net``.

Each is used by several layers. A helper with one user belongs next to that user.
"""
