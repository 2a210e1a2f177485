"""Operation histories: the data model, file formats, readers and text timelines.

Deciding whether a history is correct belongs in ``checkers``.
"""
