"""How a bridge reaches a client's state for calls between processes. This is not public API.

The client imports its bridges, so a bridge cannot import the client's module.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from ..remote.interface import ClientEndpoints


class _Client(Protocol):
    def _remote(self) -> ClientEndpoints: ...


def remote_of(db: _Client) -> ClientEndpoints:
    """Return the state of ``db`` for calls between processes."""
    return db._remote()
