"""Decoders that turn the two byte streams of a connection into requests with their responses.

A decoder is a pure function of both streams, and runs after the run. Either stream can end anywhere.
"""

from .exchange import Exchange, Protocol

__all__ = ["Exchange", "Protocol"]
