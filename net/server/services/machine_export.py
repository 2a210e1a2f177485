"""The ``Export`` RPC: all rows of a user state machine at one log index, from any member."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from tercet.core.group import Group
from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.common.fairness import Shares
from tercet.net.common.response_memory import account_of
from tercet.net.replica.future import wait_for
from tercet.net.replica.replica import Replica
from tercet.net.statemachine.admin.operations import groups_of, require_schema_row
from tercet.net.statemachine.evolution.compatibility import contents_of
from tercet.net.statemachine.evolution.schema import Schema
from tercet.net.statemachine.rows.layout import NOT_EXPORTED, stored_time

from .caller import StreamCaller
from .declare import Access, server_stream

#: Concurrent exports. Each keeps the old version of the rows that change meanwhile.
EXPORTS_MAX: Final = 4
_MESSAGE_ROWS: Final = 1000
_MESSAGE_BYTES: Final = 256 << 10


class MachineExportService:
    """``tercetpb.Machines/Export`` of one member."""

    PENDING_WORK = ("_exports",)

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._exports = Shares()  # by connection

    @server_stream("/tercetpb.Machines/Export", access=Access.ADMIN)
    async def export(self, request: rpc.ExportRequest, caller: StreamCaller) -> None:
        """Stream a linearizable snapshot of the rows, as fast as the client reads it."""
        await wait_for(partial(self._replica.requests.read_index, deadline=None))
        caller.recheck()
        account = account_of(caller.call)
        if not self._exports.admits(account, EXPORTS_MAX):
            raise TOO_MANY_REQUESTS.fresh()
        self._exports.add(account, 1)
        try:
            for message in export_messages(self._replica.machine.custom.groups, request.machine):
                await caller.send(message.SerializeToString())
                await trio.lowlevel.checkpoint()
        finally:
            self._exports.add(account, -1)


def export_messages(groups: Mapping[str, Group], machine: str) -> Iterator[rpc.ExportResponse]:
    """Yield the schema and then the rows. Raises ``RpcRejected`` if the state machine is not available."""
    group_names = [name for name in groups_of(machine, groups) if not name.endswith(NOT_EXPORTED)]
    schema = msgspec.msgpack.decode(require_schema_row(groups, machine), type=Schema)
    schema = replace(schema, exported=contents_of(groups, machine, schema))
    yield rpc.ExportResponse(
        schema=msgspec.msgpack.encode(schema),
        row_count=sum(len(groups[name]) for name in group_names),
        time_shift=stored_time(groups).shift,
    )
    yield from _row_messages(groups, machine, group_names)


def _row_messages(
    groups: Mapping[str, Group], machine: str, group_names: list[str]
) -> Iterator[rpc.ExportResponse]:
    """Yield the rows of these groups in messages of bounded size. Group names lose the prefix ``machine``."""
    message = rpc.ExportResponse()
    message_bytes = 0
    for name in group_names:
        suffix = name.removeprefix(machine)
        for key, value in groups[name].items():
            message.rows.add(group=suffix, key=key, value=value)
            message_bytes += len(key) + len(value)
            if len(message.rows) == _MESSAGE_ROWS or message_bytes >= _MESSAGE_BYTES:
                yield message
                message = rpc.ExportResponse()
                message_bytes = 0
    if message.rows:
        yield message
