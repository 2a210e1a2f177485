"""Operation histories: the data model, the effects of etcd's operations, file formats, readers and timelines.

Deciding whether a history is correct belongs in ``checkers``.
"""
