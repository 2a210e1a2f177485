"""The trace player: a self-contained HTML page, its local server and "what if?" branches.

The view model that the page draws belongs in ``trace``.
"""
