"""What people read and use to learn: the trace player, run reports, the lessons and the lab's commands.

This package renders traces and results, and serves the pages. It does not decide whether a run is correct:
checkers belong in ``sim`` and ``jepsen_like``.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    lessons  lab  run
    player
    trace
    ablations  i18n
"""
