"""etcd's v2 store: a replicated tree of directories and values.

Its HTTP API belongs in ``net.server.v2``.
"""
