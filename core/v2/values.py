"""What API 2 is made of: nodes, what happened to them, and what may be asked of the store.

A ``Node`` has the names and the order in which clients get it, and leaves out what is empty, so an answer is
its JSON as it stands. Nodes are values: a write makes a new one, and events share them.
"""

from __future__ import annotations

from typing import Final

import msgspec

from .timestamps import SECOND

__all__ = ["Event", "Expiry", "Node", "Write", "seconds_left"]


_LAST_MOMENT: Final = 1 << 63


class Node(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A file (``value``) or a directory (``dir``)."""

    key: str = ""  # the whole path; "": the root
    value: str | None = None  # None: of a directory, or of something that is gone
    dir: bool = False
    expiration: str | None = None  # see ``moments``; None: it stays
    ttl: int = 0  # seconds left, where the node was looked at; never in the store
    nodes: tuple[Node, ...] | None = None  # of a directory that is listed; never in the store
    modified: int = msgspec.field(name="modifiedIndex", default=0)
    created: int = msgspec.field(name="createdIndex", default=0)


class Event(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a write did. The index of the store after it is ``node.modified``."""

    action: str
    node: Node
    previous: Node | None = None
    silent: bool = False  # a TTL was refreshed: it counts, but nobody is told

    @property
    def made_node(self) -> bool:
        """There was nothing before."""
        return self.previous is None


class Write(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request that changes the store, as it stands in the log. Fields may only be appended."""

    method: str  # PUT, POST or DELETE
    path: str  # clean: /a/b, or / for the root
    now: int  # nanoseconds since 1970, by the clock of the member that was asked
    value: str = ""
    dir: bool = False
    recursive: bool = False
    prev_exist: bool | None = None
    prev_value: str = ""
    prev_index: int = 0
    ttl: int | None = None  # seconds; None: the node stays
    refresh: bool = False  # a new TTL, and the old value
    secret: bool = False  # about users and roles: see ``access``

    @property
    def expiration(self) -> int:
        """The moment at which the node is to end; 0: never, or in more than 200 years."""
        end = 0 if self.ttl is None else self.now + self.ttl * SECOND
        return end if end < _LAST_MOMENT else 0


class Expiry(msgspec.Struct, frozen=True, array_like=True):
    """The end of nodes whose time is over, as the leader has counted it."""

    now: int  # as in ``Write``
    nodes: tuple[tuple[str, int], ...]  # path, and the expiration that was counted


def seconds_left(expiration: int, now: int) -> int:
    """A TTL as clients see it: begun seconds count whole; below 0 once it has been over for a second."""
    return -((now - expiration) // SECOND)
