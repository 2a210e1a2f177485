"""``served``: list the keys of ``Client.serve``. This command is a Tercet extension."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final, NamedTuple

from tercet.core.remote.keys import SERVED_PREFIX, address_of, end_of, read_value, service_prefix
from tercet.core.wire.proto import kv_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc

from ..blocking_client import BlockingClient
from ..context import Context
from ..output import write
from ..printers.columns import aligned
from .machine import is_json

_PAGE_ROWS: Final = 5000


class _Instance(NamedTuple):
    service: str
    key: str
    process: str
    token: int


def served(context: Context) -> None:
    """Run ``served [CLASS]``."""
    context.require(len(context.arguments) <= 1, "served takes at most one argument, the name of a class")
    prefix = SERVED_PREFIX
    for name in context.arguments:
        context.require(name.isidentifier(), f"served needs a class's name without its module, got {name!r}")
        prefix = service_prefix(name)
    as_json = is_json(context)
    instances = []
    with BlockingClient(context.settings()) as client:
        for row in _rows(client, prefix):
            address = address_of(row.key)
            if address is not None and row.lease:
                _, process = read_value(row.value)
                instances.append(_Instance(address.service, address.key, process, row.create_revision))
    instances.sort()
    if as_json:
        documents = [dict(zip(("class", "key", "process", "token"), each, strict=True)) for each in instances]
        write(json.dumps({"served": documents}, separators=(",", ":")) + "\n")
    else:
        lines = [[*map(_cell, names), str(token)] for *names, token in instances]
        write(aligned(("CLASS", "KEY", "PROCESS", "TOKEN"), lines, right={"TOKEN"}))


def _rows(client: BlockingClient, prefix: bytes) -> Iterator[kv_pb2.KeyValue]:
    """Yield the rows of a prefix at one revision, so that a key which moves meanwhile appears once."""
    request = rpc.RangeRequest(key=prefix, range_end=end_of(prefix), limit=_PAGE_ROWS)
    while True:
        page = client.call("/etcdserverpb.KV/Range", request, rpc.RangeResponse)
        yield from page.kvs
        if not page.more:
            return
        request.key = page.kvs[-1].key + b"\0"
        request.revision = request.revision or page.header.revision


def _cell(text: str) -> str:
    """Quote a user's text if it could pass for further columns or lines, or control the terminal."""
    is_plain = text.isprintable() and " " not in text and not text.startswith('"')
    return text if is_plain else json.dumps(text, ensure_ascii=not text.isprintable())
