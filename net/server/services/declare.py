"""Declare the RPC methods of a service, each with its access rule. ``dispatch`` serves nothing else.

A handler is an ``async def`` that returns its response or raises ``RpcError``::

    @unary("/etcdserverpb.Cluster/MemberList", access=Access.USER)
    async def list(self, request: rpc.MemberListRequest, caller: Caller) -> Reply: ...

Source of the rules: etcd 3.7, its advisory GHSA-q8m4-xhhv-38mg, and its pull request 21538 on alarms.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Any, Final, TypeVar

import msgspec

F = TypeVar("F", bound=Callable[..., Any])

#: Concurrent calls of one unary method on one member. Each has a task.
CALLS_MAX: Final = 10_000

#: The only methods whose handlers are callbacks. They carry nearly all of a cluster's load, and a task would
#: double their cost: about 30 µs per call. A callback cannot wait, so it passes the rest of its work on to
#: the replica, and it must check permissions again in the step that reads.
CALLBACKS: Final = frozenset({
    "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put", "/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/Txn",
    "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseKeepAlive",
    "/tercetpb.Machines/Call", "/tercetpb.Machines/CallMany",
})  # fmt: skip


class Access(Enum):
    """Who may call a method while auth is enabled."""

    ANYONE = auto()
    #: Any authenticated user. The handler may require more.
    USER = auto()
    #: Like ``USER``, but anyone if the member behaves like etcd 3.4.
    USER_SINCE_3_5 = auto()
    #: A user with the root role.
    ADMIN = auto()
    #: Like ``ADMIN``, but before etcd 3.6 a denial has the status UNKNOWN and the prefix ``auth:``.
    ADMIN_PLAIN_ERRORS = auto()
    #: The request decides. The handler checks a read where it reads, and every member checks a write when it
    #: applies the entry.
    BY_REQUEST = auto()


class Kind(Enum):
    """The signature of a handler, without ``self``."""

    #: ``async (request, caller) -> Reply | Message``
    UNARY = auto()
    #: ``async (request, caller) -> None``, which responds with ``caller.send``
    SERVER_STREAM = auto()
    #: ``async (call: StreamCall) -> None``
    BIDIRECTIONAL = auto()
    #: ``(call: UnaryCall) -> None``; a stream of requests passes a ``RequestBatch``. See ``CALLBACKS``.
    CALLBACK = auto()


class Rule(msgspec.Struct, frozen=True):
    """How one method is served."""

    kind: Kind
    path: str
    access: Access
    on_learner: bool = False  # a learner serves it too
    #: It waits for other clients or the disk, so its duration says nothing of the load.
    may_block: bool = False
    calls_max: int = CALLS_MAX
    #: Raises ``RpcError`` for a request that etcd rejects before it checks the caller.
    validate: Callable[[Any], object] | None = None


def _declare(rule: Rule) -> Callable[[F], F]:
    """Return a decorator that adds ``rule`` to the attribute ``rules`` of a handler; see ``rules_of``."""

    def decorate(handler: F) -> F:
        vars(handler).setdefault("rules", []).append(rule)
        return handler

    return decorate


def unary(
    path: str, *, access: Access, on_learner: bool = False, may_block: bool = False,
    calls_max: int = CALLS_MAX, validate: Callable[[Any], object] | None = None,
) -> Callable[[F], F]:  # fmt: skip
    """Declare a unary method. Its task is cancelled if the client gives up. See ``Rule`` for the options."""
    return _declare(Rule(Kind.UNARY, path, access, on_learner, may_block, calls_max, validate))


def server_stream(path: str, *, access: Access, on_learner: bool = False) -> Callable[[F], F]:
    """Declare a method with a stream of responses. It ends when its user loses a required permission."""
    return _declare(Rule(Kind.SERVER_STREAM, path, access, on_learner))


def bidirectional(path: str, *, access: Access, on_learner: bool = False) -> Callable[[F], F]:
    """Declare a method with a stream of requests, each of which its handler authorizes."""
    assert access in (Access.ANYONE, Access.BY_REQUEST)
    return _declare(Rule(Kind.BIDIRECTIONAL, path, access, on_learner))


def callback(path: str, *, access: Access, on_learner: bool = False) -> Callable[[F], F]:
    """Declare one of the ``CALLBACKS``."""
    assert path in CALLBACKS and access in (Access.USER, Access.BY_REQUEST)
    return _declare(Rule(Kind.CALLBACK, path, access, on_learner))


def rules_of(service: object) -> Iterator[tuple[Rule, Callable[..., Any]]]:
    """Yield the rule and the bound handler of each method that the class of ``service`` declares."""
    for name, function in vars(type(service)).items():
        for rule in getattr(function, "rules", ()):
            yield rule, getattr(service, name)
