"""Monotonic reads per member: a serializable read never returns a revision below one that the same member
has returned before, across restarts.

One client per member alternates a put and a serializable read, and retries the read until the member
responds. After a crash, the read is therefore among the first requests that the restarted member serves.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Final

from tercet.core.rpc_errors import RpcError
from tercet.net.client import Client
from tercet.sim.operator import LOGIN

from .guest import Doubt, Guest

__all__ = ["play_monotonic_reads"]

_ROUNDS: Final = 10  # of one put and one read, per member and iteration
_PAUSE_MS: Final = 150  # between a put and its read
_READ_ATTEMPTS: Final = 10
_RETRY_SECONDS: Final = 0.02
_CALL_SECONDS: Final = 1.0


async def play_monotonic_reads(guest: Guest) -> None:
    """Run one iteration on all members concurrently."""
    members = range(len(guest.setting.endpoints))
    await guest.together(*(partial(_check_member, guest, member) for member in members))


async def _check_member(guest: Guest, member: int) -> None:
    key = guest.name().encode()
    highest: dict[int, int] = {}  # revision by member ID: a replacement may take over the endpoint
    async with guest.setting.client(member, request_timeout=_CALL_SECONDS, login=LOGIN) as client:
        for _ in range(_ROUNDS):
            with suppress(Doubt):
                put = await guest.answer("put", partial(client.put, key, b"v"), client=client)
                if not isinstance(put, RpcError):
                    highest[put.header.member_id] = put.header.revision
            await guest.clock.sleep(guest.draw.randrange(_PAUSE_MS) / 1000)
            member_id, revision = await _read(guest, client, key)
            before = highest.get(member_id, 0)
            guest.must(
                revision >= before,
                f"a serializable read returned revision {revision} from a member that had returned {before}",
            )
            highest[member_id] = revision


async def _read(guest: Guest, client: Client, key: bytes) -> tuple[int, int]:
    """Return the member ID and the revision of a serializable read; raise ``Doubt`` if all attempts fail."""
    for _ in range(_READ_ATTEMPTS):
        with suppress(Doubt):
            read = await guest.answer("get", partial(client.get, key, serializable=True), client=client)
            if not isinstance(read, RpcError):
                return read.header.member_id, read.header.revision
        if guest.setting.stop.is_set():
            break
        await guest.clock.sleep(_RETRY_SECONDS)
    raise Doubt("a member served no serializable read")
