"""Requests for the leader, and their responses. Followers forward them in msgpack."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Final, TypeAlias

import msgspec

from tercet.core.auth.values import Identity
from tercet.core.rpc_errors import RpcError

from .errors import Outcomes

__all__ = ["CALLS_MAX", "QUEUED_BYTES_MAX", "Action", "Calls", "Done", "Request", "Response"]

#: Calls per request.
CALLS_MAX: Final = 1024
#: The total ``Request.size`` that may wait for the leader on one member.
QUEUED_BYTES_MAX: Final = 64 << 20


class Action(IntEnum):
    """The kind of a request."""

    CALL = 0
    OPEN_SESSION = 1  # its only ``Calls`` names a method and the ID of the new session
    RESET_TIME = 2
    MANAGE = 3  # its ``message`` is a ``ManageRequest``, and its only outcome a ``ManageResponse``


class Calls(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive calls of one method. The fields are those of ``tercetpb.Calls``."""

    machine: str
    method: str
    arguments: list[str]
    session: int = 0
    sequences: list[int] = []
    first_pending: int = 0


class Request(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request of an authenticated user. The leader authorizes it."""

    user: Identity
    groups: list[Calls]
    size: int  # an estimate of its memory, in bytes
    is_retry: bool = False  # an earlier attempt got no response
    action: Action = Action.CALL
    message: bytes = b""


class Response(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The outcomes of each group of a request, and the revision of the keys when its entry was applied."""

    revision: int
    groups: list[Outcomes]


Done: TypeAlias = Callable[[Response | RpcError], None]
