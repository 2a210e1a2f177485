"""The methods of ``Client`` that call state machines, and subscribe to their events."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, TypeVarTuple, overload

from ...statemachine.declare import Method
from ..holding.fencing import handle_of, require_fence
from ..holding.handle import Fence
from ..machines.calls import call_machine
from ..machines.subscription import Subscription
from ..recipes.named_subscription import NamedSubscription
from .base import ClientBase

if TYPE_CHECKING:
    from tercet.net.statemachine.base import StateMachine
    from tercet.net.statemachine.declare import ByPosition


P = ParamSpec("P")
R = TypeVar("R")
First = TypeVar("First")
Ts = TypeVarTuple("Ts")


class MachineMethods(ClientBase):
    # A ParamSpec cannot be combined with more keyword parameters. In a call with an option, a type checker
    # therefore checks positional arguments, but not named ones. Nor can named ones follow a TypeVarTuple, so
    # only one positional argument may precede them. ``*args: Any`` would accept a wrong type.
    # fmt: off
    @overload
    async def call(self, method: Method[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    async def call(
        self, method: ByPosition[*Ts, R], /, *args: *Ts, held: Fence = None,
        idempotency_key: str | None = None, serializable: bool = False,
    ) -> R: ...
    @overload
    async def call(self, method: Method[..., R], /, *, held: Fence, **kwargs: Any) -> R: ...
    @overload
    async def call(self, method: Method[..., R], /, *, idempotency_key: str | None, **kwargs: Any) -> R: ...
    @overload
    async def call(self, method: Method[..., R], /, *, serializable: bool, **kwargs: Any) -> R: ...
    @overload
    async def call(
        self, method: Method[Concatenate[First, ...], R], first: First, /, *,
        held: Fence, **kwargs: Any,
    ) -> R: ...
    @overload
    async def call(
        self, method: Method[Concatenate[First, ...], R], first: First, /, *,
        idempotency_key: str | None, **kwargs: Any,
    ) -> R: ...
    @overload
    async def call(
        self, method: Method[Concatenate[First, ...], R], first: First, /, *,
        serializable: bool, **kwargs: Any,
    ) -> R: ...
    @overload
    async def call(self, method: str, /, *args: Any, **kwargs: Any) -> Any: ...
    # fmt: on
    async def call(  # type: ignore[misc]
        self, method: Any, /, *args: Any, held: Fence = None, idempotency_key: str | None = None,
        serializable: bool = False, **kwargs: Any,
    ) -> Any:  # fmt: skip
        """Call a method of a user-defined state machine, as in ``await db.call(Counter.add, 3)``.

        A command is applied exactly once: the client retries it across lost connections and leader changes
        until its timeout, and gets the original result.

        Args:
            method: A command or query of the class, or its name, such as ``"counter.add"``.
            args: The method's positional arguments.
            held: For a command: apply it only if this lock, leadership or job is still held. If the client
                retries a command that was applied, it gets the result even if ``held`` was lost since.
            idempotency_key: For a command: 1 to 256 bytes that identify it, such as the ID of a request. For
                24 hours, a call of this user with the same key gets the stored result or ``Rejected``, and
                applies nothing. None: every call is a new command.
            serializable: For a query: read the connected member's own state, which needs no quorum but may
                be stale.
            kwargs: The method's keyword arguments.

        Returns:
            The method's return value: of its declared type, or as decoded JSON if ``method`` is a name.

        Raises:
            Rejected: The call is invalid or was not sent, or the method raised ``Rejected``. A subclass keeps
                its class and attributes. The state is unchanged.
            Unavailable: Among other causes, the method has other names or types in the active class, or a
                conversion lies between the caller's version and the active one. The state is unchanged.
            Conflict: ``held`` was lost. The state is unchanged.
            IdempotencyKeyReused: The key belongs to another call. The state is unchanged.
            StateMachineError: The method raised another exception. The state is unchanged. The text of that
                exception needs permission to read the state.
            OutcomeUnknown: No attempt got a response in time. The command is applied at most once.
                Also raised if it was applied, but its result has an enum member or an alternative that the
                caller's class lacks.
            SessionExpired: The command has run before, but its outcome is no longer stored, or needs a
                conversion that the caller's class has dropped.
            TypeError: An argument would reach the method as another value, or a command lacks ``held``
                inside a block; see ``UNFENCED``. Nothing was sent.
        """
        if not isinstance(method, Method) and not (isinstance(method, str) and "." in method):
            from ..remote.method import RemoteMethod  # lazy: most programs make no call

            if isinstance(method, RemoteMethod):
                use = "stream" if method.is_stream else "call"
                raise TypeError(f"{method} is a remote method: write `db.at(key).{use}({method})`")
            raise TypeError(f"expected a command or query such as Counter.add, or its name, got {method!r}")
        # By its name alone, the client cannot distinguish a command from a query.
        if isinstance(method, Method) and not method.is_query:
            held = require_fence(held, f"{method.machine}.{method.name}")
        return await call_machine(
            self._client,
            method,
            args,
            kwargs,
            held=handle_of(held),
            idempotency_key=idempotency_key,
            serializable=serializable,
        )

    # fmt: off
    @overload
    def subscribe(
        self, machine: type[StateMachine] | str, kind: type[R], /, *others: type[R],
        since: int | None = None,
    ) -> Subscription[R]: ...
    @overload
    def subscribe(
        self, machine: type[StateMachine] | str, kind: type[R], /, *others: type[R], name: str,
        since: int | None = None, ttl: int = 5,
    ) -> NamedSubscription[R]: ...
    # fmt: on
    def subscribe(
        self, machine: type[StateMachine] | str, kind: type[R], /, *others: type[R], name: str | None = None,
        since: int | None = None, ttl: int = 5,
    ) -> Subscription[R]:  # fmt: skip
        """Subscribe to the events that the commands of a state machine emit.

        Args:
            machine: The class of the state machine, or its name.
            kind: The class of the events to deliver.
            others: More such classes. Events of other classes are skipped.
            name: Store the position in the cluster under this name; see ``NamedSubscription``. It has 1 to 64
                letters, digits and the characters ``_.-``. None: the cluster stores nothing.
            since: Deliver the events after this number; 0: all events. None: only future events. With
                ``name``, it applies only to a new subscription, and None means all retained events.
            ttl: With ``name``: seconds until the next consumer takes over if this one dies or is cut off.

        Returns:
            An async iterator of ``(number, event)``, without gaps or duplicates. Without ``name``, it raises
            ``EventsLost`` if it falls behind the latest 10,000 events.
        """
        if name is not None:
            return NamedSubscription(self._client, machine, (kind, *others), since, name, ttl)
        return Subscription(self._client, machine, (kind, *others), since)
