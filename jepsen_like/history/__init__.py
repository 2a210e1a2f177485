"""Operation histories: the data model, the effects of etcd's operations, file formats, readers and timelines.

``format`` defines the terms *operation*, *outcome* and *indeterminate*. Deciding whether a history is correct
belongs in ``checkers``.
"""
