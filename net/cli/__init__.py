"""Command-line programs: a member's process, ``tercetctl``, ``tercetutl`` and ``tercet cluster``.

No other package imports these programs. The server's flags belong in ``config``.
"""
