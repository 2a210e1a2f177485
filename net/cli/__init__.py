"""Command-line programs: the server flags, ``tercetctl``, ``tercetutl`` and ``tercet cluster``."""
