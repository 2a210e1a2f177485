"""``Mirror``, the result of ``Client.mirror``."""

from __future__ import annotations

from typing import Any, Final, Generic, Self, TypeVar

import trio

from tercet.core.errors import TercetError

from ..keys.observe import Observer
from ..rpc.client import RpcClient
from .config import MirrorConfig, check_age_limit
from .follower import Follower
from .state import TableState, changed_keys

K = TypeVar("K")
V = TypeVar("V")

#: A wait for the age limit ends this much after it, so that the limit has then passed.
_EXPIRY_PAUSE_SECONDS: Final = 0.001


class Mirror(Generic[K, V]):
    """A local copy of a table that follows its changes. ``Client.mirror`` returns one, for ``async with``.

    A failure never cancels the block. The mirror keeps trying, and its reads raise the cause:

    - If the user's permission is revoked, the copy is dropped, and all reads raise ``Rejected``.
    - If the state machine is deleted, or the cluster's class does not know the table's name, ``current``
      raises ``Unavailable`` after ``max_age``. The copy does not become empty.
    - If the cluster is restored with another ID, ``current`` raises ``ClusterMismatch`` after ``max_age``.
    - If a newer release has added a value to an enum, reading a row with that value raises ``Unavailable``.

    It loads its table again when its client moves to another member. It also does so if it is behind by more
    changes than the table has rows, and by more than 4,096. If such loads keep failing, it pauses for up to
    10 s between them.

    The process holds the encoded rows once, and twice during a load. An old state that you keep also holds
    the former values of the rows that have changed since.

    If a confirmation of the copy is late, the client tests the other members, and moves if one of them is
    clearly faster. The age uses the monotonic clock, which may not count the time for which a host is
    suspended.

    Example::

        class Shop(tercet.StateMachine):
            prices: tercet.Table[str, int]

        async def price_of_tea(db: tercet.Client) -> int | None:
            async with db.mirror(Shop.prices) as prices:
                return prices.current().get("tea")
    """

    _can_be_lost = False  # for the asyncio bridge

    def __init__(self, client: RpcClient, config: MirrorConfig) -> None:
        self._client = client
        self._max_age = config.max_age
        self._now = client.world.clock.monotonic
        self._follower = Follower(client, config)

    async def __aenter__(self) -> Self:
        """Load the table. Raises as ``latest`` does."""
        await trio.lowlevel.checkpoint_if_cancelled()
        self._client.check_loop()
        if self._follower.is_started:
            raise RuntimeError("a mirror can be entered only once: call db.mirror again")
        self._follower.start()
        try:
            await self._follower.latest()
        except BaseException:
            await self._follower.aclose()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._follower.aclose()

    @property
    def age(self) -> float:
        """The copy has every command that was acknowledged this many seconds ago; infinity without a copy."""
        return self._follower.age()

    def current(self, max_age: float | None = None) -> TableState[K, V]:
        """Return the copy, without a request or a wait. Any thread may call this.

        It has every command that was acknowledged ``max_age`` seconds ago, and may have later ones.

        Args:
            max_age: Seconds, >= 0. ``math.inf`` accepts a copy of any age. None: the mirror's limit.

        Raises:
            Unavailable: The copy is too old. The message names the cause.
            Rejected: The permission was revoked, which drops the copy. Or the copy is too old, and the
                endpoints belong to another cluster (``ClusterMismatch``).
            RuntimeError: The mirror or its client is not open.
        """
        if max_age is None:
            max_age = self._max_age
        else:
            check_age_limit(max_age)
        now = self._now()  # first, because this thread may be suspended while the follower continues
        state, confirmed_at = self._follower.published
        if state is None or now - confirmed_at > max_age:
            raise self._follower.failure()
        return state

    async def latest(self) -> TableState[K, V]:
        """Return a state with every command that was acknowledged before this call, to any client.

        Concurrent calls share a request. It raises the errors of ``current``; ``Unavailable`` only after the
        client's timeout has passed without progress.
        """
        self._client.check_loop()
        return await self._follower.latest()

    def changes(self, max_age: float | None = None) -> Observer[tuple[TableState[K, V], list[K]]]:
        """Return an async iterator of pairs: a state, and its keys that differ from the previous item.

        The keys are sorted, and include removed ones. The first item has the current state with all its keys.
        A slow reader skips states. A step raises as ``current(max_age)`` does, and the iterator can then
        continue. A step that follows an error waits for a confirmation, for a third of the mirror's limit.
        When the mirror's block ends, a step raises ``RuntimeError``, so cancel its task before that.
        """
        if max_age is not None:
            check_age_limit(max_age)
        return _Changes(self, self._max_age if max_age is None else max_age)


class _Changes(Observer[tuple[TableState[K, V], list[K]]]):
    """The result of ``Mirror.changes``. It holds one state, and a cancelled step loses nothing."""

    def __init__(self, mirror: Mirror[K, V], max_age: float) -> None:
        self._mirror = mirror
        self._max_age = max_age
        self._previous: TableState[K, V] | None = None
        self._has_failed = False
        self._stepping = trio.Lock()

    async def __anext__(self) -> tuple[TableState[K, V], list[K]]:
        follower = self._mirror._follower
        async with self._stepping:
            try:
                return await self._next_change()
            except TercetError:
                if not self._has_failed:
                    self._has_failed = True
                    raise
            # Without this wait, a loop that catches the error would occupy a core during an outage.
            await follower.wait_for_news(follower.interval)
            return await self._next_change()

    async def _next_change(self) -> tuple[TableState[K, V], list[K]]:
        follower = self._mirror._follower
        while True:
            state = self._mirror.current(self._max_age)
            previous = self._previous
            keys = [] if state is previous else await changed_keys(previous, state)
            self._previous = state
            self._has_failed = False
            if keys or previous is None:
                return state, keys
            if state is follower.published.state:
                await follower.wait_for_news(self._max_age - follower.age() + _EXPIRY_PAUSE_SECONDS)


def follower_of(mirror: Mirror[Any, Any]) -> Follower:
    """Return the follower of a mirror, for ``SyncMirror``. This is not public API."""
    return mirror._follower
