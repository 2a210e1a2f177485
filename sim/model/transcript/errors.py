"""Errors in transcript commands."""

from __future__ import annotations

__all__ = ["BadCommand"]


class BadCommand(ValueError):
    """A command failed. The message gives the reason and alternatives. Earlier commands remain in effect."""
