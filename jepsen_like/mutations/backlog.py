"""Planted bugs that only a backlog shows: every response is correct, and a light load is served as usual."""

from __future__ import annotations

from functools import partial
from typing import Any

import trio

from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.commands import CommandSender

from .mutation import Mutation, replaced

_PENDING_COMMANDS_MAX = 30
_call = CommandSender.call


async def _call_alone_in_backlog(self: CommandSender, *args: Any, **named: Any) -> Any:
    lock = vars(self).setdefault("backlog_lock", trio.Lock())
    if len(self._session.pending) < _PENDING_COMMANDS_MAX and not lock.locked():
        return await _call(self, *args, **named)
    async with lock:
        return await _call(self, *args, **named)


async def _renew_token_alone(self: RpcClient) -> None:
    await self._log_in_if_enabled()


MUTATIONS = (
    Mutation(
        "backlog-serializes-commands",
        "load review",
        "Once many commands of a client are pending, it sends one at a time until none is waiting.",
        "an outage, and more than one new command per commit",
        partial(replaced, CommandSender, "call", _call_alone_in_backlog),
        world="simulated",
    ),
    Mutation(
        "every-call-logs-in",
        "load review",
        "Concurrent calls whose token has expired do not share a login.",
        "a backlog of calls, and a member that rejects their token",
        partial(replaced, RpcClient, "renew_token", _renew_token_alone),
        world="simulated",
    ),
)
