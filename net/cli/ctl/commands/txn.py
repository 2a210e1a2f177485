"""``txn``: read the comparisons, success requests and failure requests, each ended by a blank line."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from typing import Final, TypeVar

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.flags.goflags.go_format import parse_int, quoted
from tercet.net.flags.goflags.parser import FlagError, by_name, parse_flags

from ..argify import split_line, unquoted
from ..blocking_client import call_once
from ..context import Context
from ..definitions.command import Command
from ..errors import INVALID_INPUT, Failure
from ..output import write, write_error
from ..usage import usage_text
from .kv import delete_request, get_request, put_request

__all__ = ["read_compare", "txn"]

Item = TypeVar("Item")

_TEXT: Final = rb'("(?:[^"\\]|\\.)*"|`[^`]*`)'
_COMPARE: Final = re.compile(rb"\s*" + _TEXT + rb"\)\s+(\S+)\s+" + _TEXT)
_KEY: Final = re.compile(rb"\s*" + _TEXT)
_KEY_AND_SIGN: Final = re.compile(rb"\s*" + _TEXT + rb"\)\s+(\S+)")
_RESULTS: Final = {
    b"=": rpc.Compare.EQUAL,
    b"!=": rpc.Compare.NOT_EQUAL,
    b">": rpc.Compare.GREATER,
    b"<": rpc.Compare.LESS,
}
#: Maps each target name to the compared field.
_TARGETS: Final = {
    "ver": "version", "version": "version", "c": "create_revision", "create": "create_revision",
    "m": "mod_revision", "mod": "mod_revision", "val": "value", "value": "value", "lease": "lease",
}  # fmt: skip
_NUMBERS: Final = {
    "version": rpc.Compare.VERSION,
    "create_revision": rpc.Compare.CREATE,
    "mod_revision": rpc.Compare.MOD,
    "value": rpc.Compare.VALUE,
    "lease": rpc.Compare.LEASE,
}


def txn(context: Context) -> None:
    """``txn``."""
    context.require(not context.arguments, "txn command does not accept argument")
    settings = context.settings()
    interactive = context.flag("interactive")
    request = rpc.TxnRequest()
    request.compare.extend(_part("compares:", interactive, read_compare))
    request.success.extend(
        _part("success requests (get, put, del):", interactive, lambda line: _operation(context, line))
    )
    request.failure.extend(
        _part("failure requests (get, put, del):", interactive, lambda line: _operation(context, line))
    )
    response = call_once(settings, "/etcdserverpb.KV/Txn", request, rpc.TxnResponse, long_running=True)
    context.show("txn", response)


def _part(title: str, interactive: bool, read: Callable[[bytes], Item]) -> list[Item]:
    if interactive:
        write(title + "\n")
    items: list[Item] = []
    while True:
        line = sys.stdin.buffer.readline()
        if not line.endswith(b"\n"):
            raise Failure(INVALID_INPUT, "EOF")
        line = line.strip()
        if not line:
            return items
        items.append(read(line))


def read_compare(line: bytes) -> rpc.Compare:
    """Parse a comparison such as ``mod("key") > "0"``. Raises ``Failure``."""
    shown = os.fsdecode(line)
    target, bracket, rest = line.partition(b"(")
    if not bracket:
        raise Failure(INVALID_INPUT, f"malformed comparison: {shown}")
    name = os.fsdecode(target)
    found = _COMPARE.match(rest)
    if found is None:
        key = _KEY.match(rest)
        both = _KEY_AND_SIGN.match(rest)
        shown_key = quoted(_unquote(key[1])) if key else '""'
        got = f'{name}({shown_key}) {os.fsdecode(both[2]) if both else ""} ""'
        raise Failure(INVALID_INPUT, f"malformed comparison: {shown}; got {got}")
    field = _TARGETS.get(name)
    if field is None:
        raise Failure(INVALID_INPUT, f"malformed comparison: {shown} (unknown target {name})")
    result = _RESULTS.get(found[2])
    if result is None:
        sign = os.fsdecode(found[2])
        raise Failure(INVALID_INPUT, f"malformed comparison: {shown} (unknown result {sign})")
    compare = rpc.Compare(result=result, target=_NUMBERS[field], key=_unquote(found[1]))
    wanted = _unquote(found[3])
    if field == "value":
        compare.value = wanted
        return compare
    try:
        number = parse_int(os.fsdecode(wanted), 16 if field == "lease" else 10)
    except ValueError:
        raise Failure(INVALID_INPUT, f"invalid txn compare request: {shown}") from None
    setattr(compare, field, number)
    return compare


def _unquote(text: bytes) -> bytes:
    """Unquote a double-quoted or backquoted string."""
    return text[1:-1] if text[:1] == b"`" else unquoted(text)


def _operation(context: Context, line: bytes) -> rpc.RequestOp:
    """Parse a ``get``, ``put`` or ``del`` line into a request."""
    shown = os.fsdecode(line)
    argv = [os.fsdecode(word) for word in split_line(line)]
    if len(argv) < 2:
        raise Failure(INVALID_INPUT, f"invalid txn compare request: {shown}")
    known = (one for one in context.program.root.children if one.name in ("get", "put", "del"))
    command = Command("", "", children=tuple(known)).child(argv[0])
    if command is None:
        raise Failure(INVALID_INPUT, f"invalid txn request: {shown}")
    try:
        parsed = parse_flags(by_name(command.flags), argv[1:])
    except FlagError:
        write_error(usage_text(context.program, (Command("", ""), command)) + "\n")
        raise Failure(INVALID_INPUT, f"invalid txn request: {shown}") from None
    inner = Context(context.program, (context.program.root, command), parsed, {}, argv)
    if command.name == "get":
        return rpc.RequestOp(request_range=get_request(inner))
    if command.name == "put":
        return rpc.RequestOp(request_put=put_request(inner, standard_input=False))
    return rpc.RequestOp(request_delete_range=delete_request(inner))
