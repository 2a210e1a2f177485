"""A state machine with a presence table of the rooms, and the checks of that table."""

from __future__ import annotations

from functools import partial

from tercet.core.remote.keys import address_of, end_of, service_prefix
from tercet.core.rpc_errors import RpcError
from tercet.net.client.remote.presence import presence
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.rows.table import Table

from ..base import FeatureClient
from .services import Room


class Attendance(StateMachine):
    """``noticed`` is the copy of ``online`` that ``on_change`` keeps, so it shows a missed change."""

    online: Table[str, int] = presence(Room, on_change="notice")
    noticed: Table[str, int]

    @command
    def notice(self, key: str) -> None:
        if key in self.online:
            self.noticed[key] = self.online[key]
        else:
            self.noticed.pop(key, None)

    @query
    def tables(self) -> tuple[dict[str, int], dict[str, int]]:
        return dict(self.online), dict(self.noticed)


async def find_difference(feature: FeatureClient) -> str:
    """Describe how the tables differ from the served keys; "" if they do not. Raises like ``expect_ok``.

    The tables trail the keys, so only a difference that stays is a bug.
    """
    prefix = service_prefix(Room.__name__)
    rows = await feature.expect_ok("rooms", partial(feature.client.get, prefix, range_end=end_of(prefix)))
    served = {}
    for row in rows.kvs:
        if row.lease and (address := address_of(row.key)):
            served[address.key] = row.create_revision
    tables = await feature.request("tables", partial(feature.db.call, Attendance.tables))
    if isinstance(tables, RpcError):  # a member that has been down since the founding holds up the class
        return f"the class with the presence table: {tables}"
    online, noticed = tables
    if online != served:
        return f"the presence table {online} to equal the served keys {served}"
    if noticed != online:
        return f"on_change to update its copy {noticed} of the presence table {online}"
    return ""
