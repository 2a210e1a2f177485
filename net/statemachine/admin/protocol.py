"""Definitions of ``lifecycle`` that ``tercetctl`` needs too. That module is slow to import."""

from __future__ import annotations

from typing import Final

from tercet.core.rpc_errors import RpcRejected, Status

#: The rows that one entry imports, moves or deletes.
ROWS_MAX: Final = 1000
#: The error for a request whose operation is no longer the current one of its name.
SUPERSEDED: Final = RpcRejected(
    Status.FAILED_PRECONDITION, "another command has taken over or abandoned this operation"
)
