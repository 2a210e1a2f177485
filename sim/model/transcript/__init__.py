"""Transcripts: scripted, data-driven runs of the Raft core with explicit message delivery.

Tests, lessons and the player's "what if?" feature share this command language. See
``tests/core/transcripts/README.md``.
"""

from .commands import Transcript
from .env import BadCommand, InteractionEnv
from .fork import fork
from .given_logs import ImpossibleLogs

__all__ = ["BadCommand", "ImpossibleLogs", "InteractionEnv", "Transcript", "fork"]
