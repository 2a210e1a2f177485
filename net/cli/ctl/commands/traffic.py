"""``top``: the busiest clients and key prefixes of the last minute. This command is a Tercet extension."""

from __future__ import annotations

import json
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message

from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import traffic_pb2 as rpc
from tercet.net.config.goflags.go_format import size_text

from ..blocking_client import call_once
from ..context import Context
from ..errors import ERROR, Failure
from ..output import write
from ..printers.columns import aligned
from .machine import is_json

_AMOUNT_COLUMNS: Final = ("REQUESTS", "SHARE", "RECEIVED", "SENT", "SHARE")
_table: Final = partial(aligned, right={*_AMOUNT_COLUMNS, "DURATION", "AGE"})


def top(context: Context) -> None:
    """Run ``top``."""
    context.require(not context.arguments, "top takes no arguments")
    as_json = is_json(context)
    try:
        response = call_once(context.settings(), "/tercetpb.Traffic/Top", rpc.TopRequest(), rpc.TopResponse)
    except RpcError as error:
        if error.code == Status.UNIMPLEMENTED:
            raise Failure(ERROR, "the endpoint does not support top: it is not a Tercet member") from None
        raise
    if as_json:
        write(json.dumps(_document(response), separators=(",", ":")) + "\n")
    else:
        write(render(response))


def render(response: rpc.TopResponse) -> str:
    """Return the summary lines and the tables."""
    clients = []
    for client in response.clients:
        clients.append(_client_row(client, response.total, ""))
        clients += [_client_row(connection, response.total, "  ") for connection in client.connections]
    prefixes = [_prefix_row(prefix, response.total) for prefix in response.prefixes]
    call_columns = ("KEY", "RECEIVED", "SENT", "DURATION", "AGE", "MEMBER", "CLIENT", "USER")
    sections = [
        _summary(response),
        _table(("CLIENT", "USER", *_AMOUNT_COLUMNS, "MAIN METHOD", "MAIN PREFIX"), clients),
        _table(("PREFIX", *_AMOUNT_COLUMNS, "MAIN METHOD", "MAIN CLIENT", "USER"), prefixes),
        _table(("LARGEST", *call_columns), [_call_row(call) for call in response.largest]),
        _table(("SLOWEST", *call_columns), [_call_row(call) for call in response.slowest]),
    ]
    return "\n".join(section for section in sections if section)


def _summary(response: rpc.TopResponse) -> str:
    """Return a line with the totals, and one for each member whose data is missing or incomplete."""
    total = response.total
    responded = sum(not member.error for member in response.members)
    lines = [
        f"Last minute, {responded} of {len(response.members)} members: about {total.requests:,} requests, "
        f"{size_text(total.received_bytes)} received, {size_text(total.sent_bytes)} sent"
    ]
    for member in response.members:
        if member.error:
            lines.append(f"Incomplete: {member.name} {member.error}, so its clients are missing")
        elif member.seconds < 60:
            lines.append(f"{member.name} covers only the last {member.seconds} s")
    return "".join(f"{line}\n" for line in lines)


def _client_row(client: rpc.TopClient, total: rpc.TrafficAmount, indent: str) -> list[str]:
    amounts = _amount_cells(client.amount, total)
    return [indent + client.address, client.user, *amounts, client.method, client.prefix]


def _prefix_row(prefix: rpc.TopPrefix, total: rpc.TrafficAmount) -> list[str]:
    return [prefix.prefix, *_amount_cells(prefix.amount, total), prefix.method, prefix.address, prefix.user]


def _call_row(call: rpc.TopCall) -> list[str]:
    """Return the cells of one request in the tables of the largest and of the slowest requests."""
    return [
        call.method,
        call.key,
        size_text(call.received_bytes),
        size_text(call.sent_bytes),
        f"{call.duration_us / 1000:,.1f} ms",
        f"{call.age_seconds} s",
        call.member,
        call.address,
        call.user,
    ]


def _amount_cells(amount: rpc.TrafficAmount, total: rpc.TrafficAmount) -> list[str]:
    size = amount.received_bytes + amount.sent_bytes
    total_size = total.received_bytes + total.sent_bytes
    return [
        f"{amount.requests:,}",
        f"{amount.requests / max(1, total.requests):.0%}",
        size_text(amount.received_bytes),
        size_text(amount.sent_bytes),
        f"{size / max(1, total_size):.0%}",
    ]


def _document(message: Message) -> dict[str, Any]:
    """Convert a message to JSON values. Unlike the gateway, this keeps numbers and empty fields."""
    document: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.is_repeated:
            document[field.name] = [_document(item) for item in value]
        elif isinstance(value, Message):
            document[field.name] = _document(value)
        else:
            document[field.name] = value
    return document
