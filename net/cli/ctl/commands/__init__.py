"""Implementations of the ``tercetctl`` and ``tercetutl`` commands, one module per command group."""
