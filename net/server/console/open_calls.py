"""The open calls between processes, for the console.

A member relays calls without reading them, so only a process knows which it has open. While the console shows
them, each member polls the processes that are attached to it. The serving member gathers the results.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from typing import Final

import msgspec
import trio

from tercet.core.remote.packets import MethodCalls
from tercet.core.remote.router import EndpointCalls
from tercet.core.rpc_errors import RpcError
from tercet.net.replica.peer_calls import PeerCalls
from tercet.net.replica.replica import Replica

#: The name of the peer call.
OPEN_CALLS: Final = "console/open-calls"
#: Fixed: above ``relay.POLL_SECONDS``, and below the delay at which the page marks its data as stale.
_MEMBER_SECONDS: Final = 1.5

_decode_endpoints: Final = msgspec.msgpack.Decoder(list[EndpointCalls]).decode


class ProcessCalls(msgspec.Struct):
    """The open calls of an endpoint that has responded."""

    endpoint: str  # in hexadecimal digits
    name: str  # "" if it has no ``methods``
    methods: tuple[MethodCalls, ...]


class GatheredCalls(msgspec.Struct):
    """The calls of an endpoint that is not among ``processes`` are unknown."""

    processes: list[ProcessCalls]
    silent_members: list[str]  # the names of those that have not responded


def serve_open_calls(peer_calls: PeerCalls, poll: Callable[[], Awaitable[list[EndpointCalls]]]) -> None:
    """Respond to the consoles of all members. ``poll`` returns the calls of this member's processes."""

    async def respond(_payload: bytes) -> bytes:
        return msgspec.msgpack.encode(await poll())

    peer_calls.register(OPEN_CALLS, respond)


async def gather_open_calls(
    replica: Replica, peer_calls: PeerCalls, may_list: Callable[[str], bool], owners: Container[str]
) -> GatheredCalls:
    """Return the open calls to the classes whose names pass ``may_list``. This needs no quorum.

    An endpoint without such calls is included only if it is among the ``owners``. Those are the hexadecimal
    IDs that the user has read in the rows of served keys, so the result reveals no other process.
    """
    members = replica.members()
    responses: dict[int, bytes] = {}

    async def query(member_id: int) -> None:
        with suppress(RpcError):
            if member_id == replica.member_id:
                responses[member_id] = await peer_calls.serve(OPEN_CALLS, b"")
            else:
                responses[member_id] = await peer_calls.call_member(
                    member_id, OPEN_CALLS, b"", _MEMBER_SECONDS
                )

    async with trio.open_nursery() as nursery:
        for member in members:
            nursery.start_soon(query, member.id)
    processes = {}  # a process that changes its member may respond to both
    for response in responses.values():
        for endpoint, report, is_stranger in _decode_endpoints(response):
            methods = tuple(method for method in report.methods if may_list(method.service))
            # Anyone can attach and report. Only a key or an authorized call shows that it has a user.
            if f"{endpoint:x}" in owners or (methods and not is_stranger):
                name = report.process if methods else ""
                processes[endpoint] = ProcessCalls(f"{endpoint:x}", name, methods)
        await trio.lowlevel.checkpoint()
    silent = [member.name for member in members if member.name and member.id not in responses]
    return GatheredCalls(list(processes.values()), sorted(silent))
