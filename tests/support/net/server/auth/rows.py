"""The types of the rows in the table of access."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

from tercet.core.wire.services import METHODS, Method

#: The arguments of a request's constructor. A ``Lookup`` may stand for any value.
Fields: TypeAlias = Mapping[str, Any]
#: A method and its request, which root sends.
Step: TypeAlias = tuple[str, Fields]
#: Returns a value that only the running ``Server`` knows.
Lookup: TypeAlias = Callable[[Any], Awaitable[Any]]


class Difference(NamedTuple):
    """The callers that etcd 3.7 allows, and the case in ``docs/reference/etcd-differences.md``."""

    allowed: frozenset[str]
    case: str
    is_silent: bool = False  # a denied call ends without an error
    leaves_key: bool = False  # a denied call may leave a key that its user may write


@dataclass(frozen=True)
class Row:
    """A request, and the callers for which it succeeds. All others must see nothing and change nothing."""

    #: An RPC such as "KV/Put", or an HTTP request such as "GET /health".
    name: str
    #: For an HTTP request, its body.
    request: Fields | bytes
    allowed: frozenset[str]
    #: A part of the response, which proves that the request reveals something.
    shows: bytes = b""
    #: The allowed callers that receive ``shows``, if the others must not.
    only_to: frozenset[str] | None = None
    #: Steps before and after each successful request.
    before: Sequence[Step] = ()
    after: Sequence[Step] = ()
    #: How many responses of an endless stream to read.
    count: int = 0
    #: A part of the error that a denied caller may get instead of the usual one.
    denial: str = ""
    #: A part of the error of the allowed callers, if the test's member cannot carry the request out.
    fails_later: str = ""
    #: Whether a denied user may leave an empty lease, which any user may also grant.
    grants_lease: bool = False
    in_etcd: Difference | None = field(default=None, repr=False)

    @property
    def is_rpc(self) -> bool:
        return " " not in self.name

    def __str__(self) -> str:
        return f"{self.name} {self.request}"


def method_of(name: str) -> Method:
    """Return the method whose path ends with a name such as "KV/Put"."""
    return _METHODS_BY_NAME[name]


_METHODS_BY_NAME = {
    path[1:] if path.startswith("/grpc.") else path.rpartition(".")[2]: method
    for path, method in METHODS.items()
}


def read(name: str, request: Fields, select: Callable[[Any], Any]) -> Lookup:
    """Return a lookup that selects a value from the response to root's request."""

    async def look_up(server: Any) -> Any:
        return select(await server.as_root(name, request))

    return look_up


def once(lookup: Lookup) -> Lookup:
    """Return a lookup that repeats the first result of ``lookup`` on each server."""

    async def look_up(server: Any) -> Any:
        if lookup not in server.remembered:
            server.remembered[lookup] = await lookup(server)
        return server.remembered[lookup]

    return look_up
