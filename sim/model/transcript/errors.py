"""What is wrong with a command of a transcript."""

from __future__ import annotations

__all__ = ["BadCommand"]


class BadCommand(ValueError):
    """The command cannot be done; the message says why, and what could. What ran before it stays done."""
