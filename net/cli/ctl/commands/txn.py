"""``txn``: read the comparisons, success requests and failure requests, each ended by a blank line."""

from __future__ import annotations

import os
import re
import sys
from codecs import BOM_UTF8
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.goflags.go_format import parse_int, quoted
from tercet.net.config.goflags.parser import FlagError, by_name, parse_flags

from ..argify import split_line, unquoted
from ..blocking_client import call_once
from ..context import Context
from ..definitions.command import Command
from ..errors import INVALID_INPUT, Failure
from ..output import write, write_error
from ..usage import usage_text
from .kv import delete_request, get_request, put_request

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
_FIELDS_BY_TARGET: Final = {
    "ver": "version", "version": "version", "c": "create_revision", "create": "create_revision",
    "m": "mod_revision", "mod": "mod_revision", "val": "value", "value": "value", "lease": "lease",
}  # fmt: skip
_COMPARE_TARGETS: Final = {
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
    request.compare.extend(_read_section("compares:", interactive, read_compare))
    read_operation = partial(_read_operation, context)
    request.success.extend(_read_section("success requests (get, put, del):", interactive, read_operation))
    request.failure.extend(_read_section("failure requests (get, put, del):", interactive, read_operation))
    response = call_once(settings, "/etcdserverpb.KV/Txn", request, rpc.TxnResponse, long_running=True)
    context.show("txn", response)


def _read_section(title: str, interactive: bool, read: Callable[[bytes], Item]) -> list[Item]:
    """Parse the lines of standard input up to an empty one. Raise ``Failure`` if the input ends first."""
    if interactive:
        write(title + "\n")
    items: list[Item] = []
    while True:
        line = sys.stdin.buffer.readline()
        if not line.endswith(b"\n"):
            raise Failure(INVALID_INPUT, "EOF")
        line = line.removeprefix(BOM_UTF8).strip()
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
    match = _COMPARE.match(rest)
    if match is None:
        raise Failure(INVALID_INPUT, f"malformed comparison: {shown}; got {_parsed_part(name, rest)}")
    key, sign, operand = match.groups()
    field = _FIELDS_BY_TARGET.get(name)
    if field is None:
        raise Failure(INVALID_INPUT, f"malformed comparison: {shown} (unknown target {name})")
    result = _RESULTS.get(sign)
    if result is None:
        raise Failure(INVALID_INPUT, f"malformed comparison: {shown} (unknown result {os.fsdecode(sign)})")
    compare = rpc.Compare(result=result, target=_COMPARE_TARGETS[field], key=_unquote(key))
    operand_bytes = _unquote(operand)
    if field == "value":
        compare.value = operand_bytes
        return compare
    base = 16 if field == "lease" else 10
    try:
        number = parse_int(os.fsdecode(operand_bytes), base)
    except ValueError:
        raise Failure(INVALID_INPUT, f"invalid txn compare request: {shown}") from None
    setattr(compare, field, number)
    return compare


def _parsed_part(target: str, rest: bytes) -> str:
    """Show the key and the sign of a malformed comparison, as far as they can be parsed."""
    key = _KEY.match(rest)
    key_and_sign = _KEY_AND_SIGN.match(rest)
    shown_key = quoted(_unquote(key[1])) if key else '""'
    shown_sign = os.fsdecode(key_and_sign[2]) if key_and_sign else ""
    return f'{target}({shown_key}) {shown_sign} ""'


def _unquote(text: bytes) -> bytes:
    """Unquote a double-quoted or backquoted string."""
    return text[1:-1] if text[:1] == b"`" else unquoted(text)


def _read_operation(context: Context, line: bytes) -> rpc.RequestOp:
    """Parse a ``get``, ``put`` or ``del`` line into a request."""
    shown = os.fsdecode(line)
    argv = [os.fsdecode(word) for word in split_line(line)]
    if len(argv) < 2:
        raise Failure(INVALID_INPUT, f"invalid txn compare request: {shown}")
    allowed = (child for child in context.program.root.children if child.name in ("get", "put", "del"))
    # An unnamed parent with only these three commands serves for the lookup by name.
    command = Command("", "", children=tuple(allowed)).child(argv[0])
    if command is None:
        raise Failure(INVALID_INPUT, f"invalid txn request: {shown}")
    try:
        parsed = parse_flags(by_name(command.flags), argv[1:])
    except FlagError:
        unnamed_root = Command("", "")  # so that the usage line does not start with the program's name
        write_error(usage_text(context.program, (unnamed_root, command)) + "\n")
        raise Failure(INVALID_INPUT, f"invalid txn request: {shown}") from None
    line_context = Context(context.program, (context.program.root, command), parsed, environment={})
    if command.name == "get":
        return rpc.RequestOp(request_range=get_request(line_context))
    if command.name == "put":
        return rpc.RequestOp(request_put=put_request(line_context, standard_input=False))
    return rpc.RequestOp(request_delete_range=delete_request(line_context))
