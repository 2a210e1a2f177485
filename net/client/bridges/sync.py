"""The synchronous client: ``blocking_bridge`` applied to ``Client``, and its static types.

Nothing here implements an operation. The method declarations exist only for type checkers and editors;
``tests/net/client/bridges/test_sync_client_types.py`` compares them with the async classes.
"""

# mypy: disable-error-code="empty-body, no-overload-impl"

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import PurePath
from typing import (
    TYPE_CHECKING,
    Any,
    AnyStr,
    Concatenate,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    TypeVarTuple,
    cast,
    overload,
)

from tercet.core.remote.keys import check_key

from ...common.cluster_health import Health
from ...common.user_input import check_seconds
from ...real.world import RealClock
from ..client import Client, rpc_client_of
from ..holding.handle import Fence, LockHandle
from ..holding.lease import Lease
from ..keys.txn_builder import TxnOp, TxnResult
from ..keys.values import Event, Listing
from ..mirror.config import mirror_config
from ..recipes.health import HealthCheck
from ..recipes.queue import QueueItem
from ..rpc.lifetime import CannotWait
from ..rpc.values import Compare, KeyValue, Member, Status
from .blocking_bridge import BlockingProxy, Connector, SyncIterator, blocking_method
from .sync_mirror import SyncMirror

if TYPE_CHECKING:
    from tercet.net.statemachine.base import StateMachine
    from tercet.net.statemachine.declare import ByPosition, Method
    from tercet.net.statemachine.rows.table import Table

    from ..remote.method import RemoteMethod

P = ParamSpec("P")
R = TypeVar("R")
Key = TypeVar("Key")
First = TypeVar("First")
Ts = TypeVarTuple("Ts")
Result = TypeVar("Result")
Item = TypeVar("Item", covariant=True)


class SyncClient:
    """A blocking, thread-safe client, created by ``connect_sync``.

    It has the methods of ``Client``, with the same arguments, results and errors. Omit ``await``, write
    ``with`` and ``for`` instead of ``async with`` and ``async for``, and pass plain functions as callbacks.

    It connects on first use, and again in a child process after ``fork()``. Watches and held locks stay with
    the parent; using them in the child raises ``RuntimeError``. So does a call from an event loop.

    A body is not cancelled when its lock or lease is lost. Instead ``LockHandle.lost`` becomes true, and the
    thread's calls to this client raise ``LeaseLost`` until it leaves the block, which raises it too.

    The function of a transaction runs in the calling thread, so it sees thread-local state such as Flask's
    ``request``. Every iterator also has ``next(timeout)``, which raises ``TimeoutError`` and loses no item.
    In a simulated test, use the client from a plain function on a host.

    Processes:
        The results of ``queue``, ``election``, ``registry`` and ``lock`` also work in a forked child. A child
        that reaches the end of its parent's lock releases nothing. Threads do not survive ``fork()``, so
        start a watching thread in each worker. Errors survive ``pickle``, but the client does not.

        uWSGI before 2.0.27 needs ``--enable-threads``.

        After ``ClusterMismatch``, a worker should exit so that its supervisor starts a new one, because its
        client never follows the other cluster.

    Interrupts and exit:
        Ctrl-C cancels the pending call, and so does any signal handler that raises. An interrupted write has
        an unknown outcome. A ``with`` statement releases its lock wherever the exception arrives. A handler
        that waits for a lock that the interrupted code holds waits forever, so pass ``wait`` there.

        A program may exit without ``close``; its leases then expire. The client works in ``atexit`` handlers.

    Example::

        def back_up(db: tercet.SyncClient) -> None:
            with db.lock("backup") as held:
                db.put("last-backup", "now", held=held)

        with tercet.connect_sync() as db:
            back_up(db)
    """

    def __init__(self, create: Callable[[], Client]) -> None:
        client = create()  # report invalid arguments now instead of at the first request
        self._connector = Connector(create, rpc_client_of(client).request_timeout)
        self._proxy = BlockingProxy(self._connector, lambda session: session.value)

    def __enter__(self) -> Self:
        try:
            self._connector.session()
        except CannotWait:  # the session may serve other threads
            raise
        except BaseException:  # such as KeyboardInterrupt, after which no ``__exit__`` ends the thread
            self._connector.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release this process's locks and leases, and disconnect.

        Pending and later calls raise ``RuntimeError``; a pending write may have been applied.
        """
        self._connector.close()

    def sleep(self, seconds: float) -> None:
        """Like ``time.sleep``, but raise ``LeaseLost`` as soon as this thread loses a lock or a lease."""
        self._connector.session().run(partial(RealClock().sleep, seconds))

    def at(self, key: str, *, timeout: float | None = None) -> SyncTarget:
        """Like ``Client.at``. Blocking code has no cancel scope, so this also limits the time of a call.

        Args:
            timeout: The seconds, > 0, after which ``call`` cancels the remote task, waits for its end, and
                raises ``TimeoutError``. The method may have had effects. For a ``stream``, it limits the
                entry and each wait for an item, and a late item leaves the stream open. None: no limit.
        """
        from ..remote.target import TimedTarget  # lazy: most programs make no call

        check_key(key)
        if timeout is None:
            return cast("SyncTarget", BlockingProxy(self._connector, lambda session: session.value.at(key)))
        check_seconds("timeout", timeout)
        timed = BlockingProxy(self._connector, lambda session: TimedTarget(session.value.at(key), timeout))
        return cast("SyncTarget", timed)

    def mirror(
        self, table: Table[Key, R], *, prefix: tuple[Any, ...] | None = None, max_age: float = 5.0
    ) -> SyncMirror[Key, R]:
        """Like ``Client.mirror``, but ``with`` is optional: each process loads its copy on first use."""
        return SyncMirror(self._connector, mirror_config(table, prefix, max_age))

    if not TYPE_CHECKING:
        __aenter__ = BlockingProxy.__aenter__
        __aexit__ = BlockingProxy.__aexit__

        def spread(self, *_: object, **__: object) -> None:
            raise TypeError("spread cancels its tasks, so it needs `async with tercet.connect(...)`")

        def serve(self, *_: object, **__: object) -> None:
            raise TypeError("serve cancels its calls, so it needs `async with tercet.connect(...)`")

        def work(self, *_: object, **__: object) -> None:
            raise TypeError("work cancels its tasks, so it needs `async with tercet.connect(...)`")

        def __getattr__(self, name: str) -> Any:
            if name.startswith("_") or not hasattr(Client, name):
                raise AttributeError(f"'SyncClient' object has no attribute {name!r}", name=name, obj=self)
            method = blocking_method(self._proxy, name)
            method.__doc__ = getattr(Client, name).__doc__
            setattr(self, name, method)  # later lookups do not get here
            return method

        def __dir__(self) -> list[str]:
            return list({*super().__dir__(), *(name for name in dir(Client) if not name.startswith("_"))})

    else:
        # fmt: off
        def put(
            self, key: str | bytes, value: str | bytes, *, lease: Lease | None = None, ttl: int | None = None,
            if_revision: int | None = None, held: Fence = None, idempotent: bool = False,
        ) -> int: ...
        def get(self, key: AnyStr, *, serializable: bool = False) -> AnyStr | None: ...
        def entry(self, key: AnyStr, *, serializable: bool = False) -> KeyValue[AnyStr] | None: ...
        def range(
            self, key: AnyStr | None = None, *, prefix: AnyStr | None = None, limit: int = 0,
            revision: int = 0, after: AnyStr | None = None, serializable: bool = False,
        ) -> Listing[AnyStr]: ...
        def pages(
            self, *, prefix: AnyStr, size: int = 1000, revision: int = 0, serializable: bool = False
        ) -> SyncIterator[Listing[AnyStr]]: ...
        def delete(
            self, key: AnyStr | None = None, *, prefix: AnyStr | None = None, held: Fence = None,
            idempotent: bool = False,
        ) -> int: ...
        def watch(
            self, key: AnyStr | None = None, *, prefix: AnyStr | None = None, since: int | None = None
        ) -> SyncWatchStream[AnyStr]: ...
        def views(self, *, prefix: AnyStr) -> SyncIterator[dict[AnyStr, AnyStr]]: ...
        def txn(
            self, *, when: Sequence[Compare] = (), then: Sequence[TxnOp] = (),
            otherwise: Sequence[TxnOp] = (), held: Fence = None,
        ) -> TxnResult: ...
        def transaction(
            self, function: Callable[[SyncTransaction], Result], *, held: Fence = None
        ) -> Result: ...
        def lease(self, ttl: int = 5) -> AbstractContextManager[Lease]: ...
        def lock(
            self, name: str | bytes, *, ttl: int = 5, wait: float | None = None
        ) -> AbstractContextManager[LockHandle]: ...
        def semaphore(
            self, name: str | bytes, size: int, *, ttl: int = 5, wait: float | None = None
        ) -> AbstractContextManager[LockHandle]: ...
        def barrier(
            self, name: str | bytes, parties: int, *, ttl: int = 5
        ) -> AbstractContextManager[int]: ...
        def served(self, kind: type) -> list[str]: ...
        def election(self, name: AnyStr) -> SyncElection[AnyStr]: ...
        def queue(self, name: AnyStr) -> SyncQueue[AnyStr]: ...
        def registry(self, service: AnyStr) -> SyncRegistry[AnyStr]: ...
        def members(self) -> list[Member]: ...
        def add_member(self, peer_urls: str | Sequence[str], *, learner: bool = False) -> Member: ...
        def promote_member(self, member_id: int) -> None: ...
        def update_member(self, member_id: int, peer_urls: str | Sequence[str]) -> list[Member]: ...
        def remove_member(self, member_id: int) -> None: ...
        def status(self) -> Status: ...
        def health(self) -> Health: ...
        def metrics(self) -> str: ...
        def transfer_leadership(self, member_id: int | None = None) -> None: ...
        def save_snapshot(self, path: str | PurePath) -> int: ...
        @overload
        def call(self, method: Method[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
        @overload
        def call(
            self, method: ByPosition[*Ts, R], /, *args: *Ts, held: Fence = None,
            idempotency_key: str | None = None, serializable: bool = False,
        ) -> R: ...
        @overload
        def call(self, method: Method[..., R], /, *, held: Fence, **kwargs: Any) -> R: ...
        @overload
        def call(self, method: Method[..., R], /, *, idempotency_key: str | None, **kwargs: Any) -> R: ...
        @overload
        def call(self, method: Method[..., R], /, *, serializable: bool, **kwargs: Any) -> R: ...
        @overload
        def call(
            self, method: Method[Concatenate[First, ...], R], first: First, /, *,
            held: Fence, **kwargs: Any,
        ) -> R: ...
        @overload
        def call(
            self, method: Method[Concatenate[First, ...], R], first: First, /, *,
            idempotency_key: str | None, **kwargs: Any,
        ) -> R: ...
        @overload
        def call(
            self, method: Method[Concatenate[First, ...], R], first: First, /, *,
            serializable: bool, **kwargs: Any,
        ) -> R: ...
        @overload
        def call(self, method: str, /, *args: Any, **kwargs: Any) -> Any: ...
        @overload
        def subscribe(
            self, machine: type[StateMachine] | str, kind: type[R], /, *others: type[R],
            since: int | None = None,
        ) -> SyncSubscription[R]: ...
        @overload
        def subscribe(
            self, machine: type[StateMachine] | str, kind: type[R], /, *others: type[R], name: str,
            since: int | None = None, ttl: int = 5,
        ) -> SyncNamedSubscription[R]: ...
        # fmt: on


class SyncTransaction(Protocol):
    """The type of the blocking ``Transaction``. The function runs in the thread that called ``transaction``.

    Example::

        def visit(txn: tercet.SyncTransaction) -> None:
            txn.put("visits", str(int(txn.get("visits") or "0") + 1))

        with tercet.connect_sync() as db:
            db.transaction(visit)
    """

    def get(self, key: AnyStr) -> AnyStr | None: ...
    def range(self, *, prefix: AnyStr) -> Listing[AnyStr]: ...
    def put(self, key: str | bytes, value: str | bytes, *, lease: Lease | None = None) -> None: ...
    def delete(self, key: AnyStr | None = None, *, prefix: AnyStr | None = None) -> None: ...


class SyncWatchStream(SyncIterator[Event[AnyStr]], Protocol[AnyStr]):
    """The type of the blocking ``WatchStream``."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None: ...


class SyncSubscription(SyncIterator[tuple[int, Item]], Protocol[Item]):
    """The type of the blocking ``Subscription``."""

    @property
    def position(self) -> int | None: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None: ...


class SyncNamedSubscription(SyncSubscription[Item], Protocol[Item]):
    """The type of the blocking ``NamedSubscription``."""

    def acknowledge(self, number: int) -> None: ...


class SyncStream(SyncIterator[Item], Protocol[Item]):
    """The type of the blocking ``Stream``."""

    def __enter__(self) -> Self: ...
    def __exit__(self, *_: object) -> None: ...


class SyncTarget(Protocol):
    """The type of the blocking ``Target``. Ctrl-C cancels a call, and waits for its remote task."""

    key: str

    def call(
        self, method: RemoteMethod[P, Coroutine[Any, Any, R], Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    def stream(
        self, method: RemoteMethod[P, AsyncIterator[R], Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> SyncStream[R]: ...


class SyncLeaderHandle(LockHandle):
    """The type of the blocking ``LeaderHandle``."""

    def proclaim(self, value: str | bytes) -> None: ...


class SyncElection(Protocol[AnyStr]):
    """The type of the blocking ``Election``."""

    def campaign(
        self, value: str | bytes, *, ttl: int = 5, wait: float | None = None
    ) -> AbstractContextManager[SyncLeaderHandle]: ...
    def leader(self, *, serializable: bool = False) -> KeyValue[AnyStr] | None: ...
    def leaders(self) -> SyncIterator[KeyValue[AnyStr] | None]: ...


class SyncQueue(Protocol[AnyStr]):
    """The type of the blocking ``Queue``."""

    def put(self, value: str | bytes, *, held: Fence = None) -> None: ...
    def size(self, *, serializable: bool = False) -> int: ...
    def take(self, *, ttl: int = 5) -> AbstractContextManager[QueueItem[AnyStr]]: ...


class SyncRegistry(Protocol[AnyStr]):
    """The type of the blocking ``Registry``."""

    def register(
        self,
        instance: str | bytes,
        value: str | bytes = "",
        *,
        ttl: int = 5,
        weight: int = 1,
        tags: Sequence[str] = (),
        check: str | HealthCheck | Callable[[], object] | None = None,
        interval: float = 1.0,
        check_timeout: float = 1.0,
        rise: int = 1,
        fall: int = 2,
        report: Callable[[str], object] = lambda status: None,
    ) -> AbstractContextManager[None]: ...
    def instances(self, *, serializable: bool = False) -> dict[AnyStr, AnyStr]: ...
    def changes(self) -> SyncIterator[dict[AnyStr, AnyStr]]: ...
