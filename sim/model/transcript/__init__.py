"""Plays in words: a few members, messages that move only when told, and the shipped core.

Tests, lessons and "what if?" speak this one language; ``tests/core/transcripts/README.md`` teaches it.
"""

from .commands import Transcript, run_file
from .env import InteractionEnv
from .errors import BadCommand
from .fork import fork

__all__ = ["BadCommand", "InteractionEnv", "Transcript", "fork", "run_file"]
