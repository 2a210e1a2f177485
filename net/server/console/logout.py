"""Revoke the simple token of one login on all members.

etcd has no logout. Here it is a log entry, like the login, so a member that replays its log or catches up
also forgets the token. The auth revision stays the same, because a new one would fail the writes that other
clients have in flight.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tercet.core.auth.commands import encode_logout
from tercet.core.auth.tokens import digest_of, split_token
from tercet.core.command import Command
from tercet.core.rpc_errors import RpcError
from tercet.net.replica.future import wait_for
from tercet.net.server.parts import MemberParts

from ..report_timeout import report_timeout

CATCH_UP: Final = "console/catch-up"


class Logouts:
    """The logouts that one member serves. Create only one per member, even if its console is disabled."""

    def __init__(self, parts: MemberParts) -> None:
        self._replica = parts.replica
        self._peer_calls = parts.peer_calls
        parts.peer_calls.register(CATCH_UP, self._catch_up)

    async def revoke(self, token: str) -> bool:
        """Revoke a valid token, and wait until each member that responds has forgotten it.

        Returns:
            False if it is not a simple token. Members store nothing about a JWT, so it remains valid.

        Raises:
            RpcError: As for any write. After a timeout, the token may still be revoked later.
        """
        parts = split_token(token)
        if parts is None:
            return False
        secret, index = parts
        # As with a login, this also works on a learner.
        await self._replica.requests.propose_and_wait(
            Command.LOG_OUT, encode_logout(digest_of(secret), index)
        )
        async with trio.open_nursery() as nursery:
            for member in self._replica.machine.members.all():
                if member.id != self._replica.member_id:
                    nursery.start_soon(self._wait_for_member, member.id)
        return True

    async def _wait_for_member(self, member_id: int) -> None:
        with suppress(RpcError):  # a member that is down or cut off applies the entry when it returns
            await self._peer_calls.call_member(member_id, CATCH_UP, b"", report_timeout(self._replica))

    async def _catch_up(self, payload: bytes) -> bytes:
        """Respond once this member has applied all committed entries."""
        await wait_for(self._replica.requests.read_index)
        return b""
