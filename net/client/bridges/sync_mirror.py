"""``SyncMirror``, the result of ``SyncClient.mirror``."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Any, Final, Generic, Self, TypeVar

from tercet.core.errors import TercetError

from ..mirror.config import MirrorConfig
from ..mirror.mirror import Mirror, follower_of
from ..mirror.state import TableState
from .blocking_bridge import BlockingProxy, Connector, SyncIterator

K = TypeVar("K")
V = TypeVar("V")

#: A mirror stops when nothing refers to it. This keeps it running for ``db.mirror(table).changes()``.
_MIRRORS_OF_ITERATORS: Final[weakref.WeakKeyDictionary[object, object]] = weakref.WeakKeyDictionary()


@dataclass(slots=True)
class _Copy:
    """The mirror of one process."""

    mirror: Mirror[Any, Any]
    has_waited: bool = False  # for the first state, so that an outage does not block each later read

    async def load(self) -> None:
        """On Trio: wait for the first state. After an error, the mirror keeps trying."""
        with suppress(TercetError):  # the read that follows raises it
            await self.mirror.latest()
        self.has_waited = True


class SyncMirror(Generic[K, V]):
    """The blocking ``Mirror``, with the same methods. It can be a global variable, also before ``fork()``.

    ``with`` is optional. The first read in each process waits for the table, as ``latest`` does.
    The mirror follows its table until its block ends, its client is closed, or nothing refers to it.

    Example::

        class Shop(tercet.StateMachine):
            prices: tercet.Table[str, int]

        prices = tercet.connect_sync().mirror(Shop.prices)

        def price_of_tea() -> int | None:
            return prices.current().get("tea")
    """

    def __init__(self, connector: Connector, config: MirrorConfig) -> None:
        self._connector = connector
        self._config = config
        self._copies: dict[Any, _Copy] = {}  # by session, of which each process has its own
        # A program that calls ``db.mirror`` for each request must not collect more and more copies.
        self._close: Callable[[], object] = weakref.finalize(self, _stop_copies, self._copies)
        self._is_closed = False

    def __enter__(self) -> Self:
        try:
            self._mirror().current(inf)  # raises why the table is not loaded
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed = True
        self._close()

    @property
    def age(self) -> float:
        """See ``Mirror.age``. This does not wait for the first load."""
        return self._copy(self._connector.session()).mirror.age

    def current(self, max_age: float | None = None) -> TableState[K, V]:
        """See ``Mirror.current``."""
        return self._mirror().current(max_age)

    def latest(self) -> TableState[K, V]:
        """See ``Mirror.latest``."""
        session = self._connector.session()
        state: TableState[K, V] = session.run(self._copy(session).mirror.latest)
        return state

    def changes(self, max_age: float | None = None) -> SyncIterator[tuple[TableState[K, V], list[K]]]:
        """See ``Mirror.changes``."""
        changes = BlockingProxy(self._connector, lambda _: self._mirror()).changes(max_age)
        _MIRRORS_OF_ITERATORS[changes] = self
        return changes  # type: ignore[no-any-return]

    def _mirror(self) -> Mirror[K, V]:
        """Return the mirror of this process, after its first attempt to load."""
        session = self._connector.session()
        copy = self._copies.get(session)
        if copy is None or not copy.has_waited:
            copy = self._copy(session)
            session.run(copy.load)
        return copy.mirror

    def _copy(self, session: Any) -> _Copy:
        """Return the copy of a session without a wait. It starts to load on first use."""
        if self._is_closed:
            raise RuntimeError(f"the mirror of {self._config.name} is closed: call db.mirror again")
        if session not in self._copies:
            # Several threads may get here together. With ``setdefault``, they all use the same copy.
            self._copies.setdefault(session, _Copy(Mirror(session.value._client, self._config)))
        copy = self._copies[session]
        if not follower_of(copy.mirror).is_started:
            session.on_trio(follower_of(copy.mirror).start)
        return copy


def _stop_copies(copies: dict[Any, _Copy]) -> None:
    """Stop the copy of this process. The garbage collector may call this in any thread."""
    for session, copy in list(copies.items()):
        if not session.guard.forked:
            session.on_trio(follower_of(copy.mirror).stop)
    copies.clear()
