"""Requests that export, import and rename a state machine."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import tercet
from tercet.core.wire.proto.machines_pb2 import (
    ExportRequest,
    ExportResponse,
    MachineRow,
    ManageRequest,
    ManageResponse,
)
from tercet.net.statemachine.classes.definition import definition_of

from tests.support.net.client.world import ClusterEnv


def options(*machines: type[tercet.StateMachine], **more: Any) -> dict[str, Any]:
    return {"machines": tuple(map(definition_of, machines)), "bcrypt_cost": 4, **more}


async def send(db: tercet.Client, request: ManageRequest) -> ManageResponse:
    response = await db._client.call(
        "/tercetpb.Machines/Manage", request, ManageResponse.FromString, idempotent=True
    )
    request.has_started = True
    return response


def rename(old: str, new: str, number: int = 1, **more: Any) -> ManageRequest:
    return ManageRequest(kind="RENAME", id=number, source=old, machine=new, **more)


async def export(db: tercet.Client, name: str) -> tuple[ExportResponse, list[MachineRow]]:
    call = (await db._client.connection()).start("/tercetpb.Machines/Export", db._client.metadata)
    call.send(ExportRequest(machine=name).SerializeToString(), end=True)
    responses = []
    while (message := await call.receive()) is not None:
        responses.append(ExportResponse.FromString(message))
    return responses[0], [row for one in responses for row in one.rows]


def importing(first: ExportResponse, name: str, number: int = 3, **more: Any) -> ManageRequest:
    fields = {"schema": first.schema, "row_count": first.row_count, "checksum": "c", **more}
    return ManageRequest(kind="IMPORT", id=number, machine=name, **fields)


async def send_rows(db: tercet.Client, request: ManageRequest, rows: list[MachineRow]) -> ManageResponse:
    """Continue an import until ``rows`` are stored. It ends if these are all."""
    while not (response := await send(db, request)).is_done:
        if not response.is_deleting and response.rows_stored == len(rows) < request.row_count:
            break
        request.offset, request.is_last = response.rows_stored, not response.is_deleting
        del request.rows[:]
        request.rows.extend(rows[request.offset :][:5])
    return response


def logged(setting: ClusterEnv, host: str, part: str) -> Iterator[tuple[str, dict[str, object]]]:
    return ((text, dict(fields)) for _, _, text, fields in setting.sim.host(host).lines if part in text)
