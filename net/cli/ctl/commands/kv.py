"""``get``, ``put``, ``del`` and ``compaction``. ``txn`` reuses the request builders."""

from __future__ import annotations

import os
import sys
import time
from typing import Final

from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.prefix import prefix_end
from tercet.net.client.rpc.range_stream import RANGE_STREAM, may_be_long
from tercet.net.config.goflags.go_format import parse_int, quoted

from ..blocking_client import BlockingClient, call_once
from ..context import Context
from ..errors import BAD_ARGS, BAD_FEATURE, ERROR, Failure
from ..output import write, write_error
from ..settings import RECEIVE_BYTES_MAX, Settings

_ORDERS: Final = {"": 0, "ASCEND": 1, "DESCEND": 2}
_TARGETS: Final = {"": 0, "KEY": 0, "VERSION": 1, "CREATE": 2, "MODIFY": 3, "VALUE": 4}
_PREFIX_AND_FROM_KEY: Final = "`--prefix` and `--from-key` cannot be set at the same time, choose one"
_TOO_MANY_ARGUMENTS: Final = (
    "too many arguments, only accept one argument when `--prefix` or `--from-key` is set"
)


def key_range(key: bytes, end: bytes, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return the key and range end for the given flags."""
    if (prefix or from_key) and not key:
        return b"\0", b"\0"
    if prefix:
        return key, prefix_end(key)
    return key, b"\0" if from_key else end


def lease_id(word: str, text: str) -> int:
    """Parse a hexadecimal lease ID. ``text`` is the error template, with a placeholder for the reason."""
    try:
        return parse_int(word, 16)
    except ValueError as error:
        raise Failure(BAD_ARGS, text.format(error)) from None


def _parse_range(context: Context) -> tuple[bytes, bytes]:
    prefix = context.flag("prefix")
    from_key = context.flag("from-key")
    end = b""
    if len(context.arguments) > 1:
        context.require(not (prefix or from_key), _TOO_MANY_ARGUMENTS)
        end = context.raw(1)
    return key_range(context.raw(0), end, prefix=prefix, from_key=from_key)


def is_serializable(context: Context) -> bool:
    """Return whether ``--consistency`` selects a serializable read."""
    consistency = context.text("consistency")
    if consistency not in ("l", "s"):
        raise Failure(BAD_FEATURE, f"unknown consistency flag {quoted(consistency)}")
    return consistency == "s"


def _revision_filter(context: Context, kind: str) -> tuple[int, int]:
    """Return the bounds for the ``create`` or ``mod`` revision; 0 means none."""
    low = max(context.number(f"min-{kind}-rev"), 0)
    high = max(context.number(f"max-{kind}-rev"), 0)
    if 0 < high < low:
        raise Failure(BAD_FEATURE, f"getMin{kind.title()}Rev(={low}) > getMax{kind.title()}Rev(={high})")
    return low, high


def _parse_sorting(context: Context) -> tuple[int, int]:
    """Return the protobuf values of ``--order`` and ``--sort-by``. Raises ``Failure``."""
    order = context.text("order").upper()
    target = context.text("sort-by").upper()
    if order not in _ORDERS:
        raise Failure(BAD_FEATURE, f"bad sort order {context.text('order')}")
    if target not in _TARGETS:
        raise Failure(BAD_FEATURE, f"bad sort target {context.text('sort-by')}")
    if order == "ASCEND" and _TARGETS[target] == rpc.RangeRequest.KEY:
        order = ""  # the natural order, which needs no sorting
    return _ORDERS[order], _TARGETS[target]


def get_request(context: Context) -> rpc.RangeRequest:
    """Build the request for a ``get`` command line."""
    context.require(
        bool(context.arguments), "get command needs one argument as key and an optional argument as range_end"
    )
    context.require(not (context.flag("prefix") and context.flag("from-key")), _PREFIX_AND_FROM_KEY)
    context.require(
        not (context.flag("keys-only") and context.flag("count-only")),
        "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
    )
    serializable = is_serializable(context)
    key, end = _parse_range(context)
    sort_order, sort_target = _parse_sorting(context)
    min_create, max_create = _revision_filter(context, "create")
    min_mod, max_mod = _revision_filter(context, "mod")
    return rpc.RangeRequest(
        key=key,
        range_end=end,
        serializable=serializable,
        limit=context.number("limit"),
        revision=max(context.number("rev"), 0),
        sort_order=rpc.RangeRequest.SortOrder.ValueType(sort_order),
        sort_target=rpc.RangeRequest.SortTarget.ValueType(sort_target),
        keys_only=context.flag("keys-only"),
        count_only=context.flag("count-only"),
        min_create_revision=min_create,
        max_create_revision=max_create,
        min_mod_revision=min_mod,
        max_mod_revision=max_mod,
    )


def get(context: Context) -> None:
    """``get``."""
    request = get_request(context)
    response = _read(context.settings(), request, must_stream=context.flag("stream"))
    printer = context.printer
    # As in etcdctl, the output format is checked only after the request.
    if context.flag("count-only"):
        context.require(printer.format == "fields", "--count-only is only for `--write-out=fields`")
    if context.flag("print-value-only"):
        context.require(printer.format == "simple", "print-value-only is only for `--write-out=simple`")
        printer.value_only = True
    printer.show("get", response)


def _read(settings: Settings, request: rpc.RangeRequest, *, must_stream: bool) -> rpc.RangeResponse:
    """Run the request. Even without ``must_stream``, stream a large result if the server supports that."""
    with BlockingClient(settings) as client:
        # The receive limit applies to each message, so a stream would bypass a limit of --max-recv-bytes.
        has_default_limit = settings.receive_limit == RECEIVE_BYTES_MAX
        if must_stream or (may_be_long(request) and has_default_limit):
            try:
                return client.call(RANGE_STREAM, request, rpc.RangeStreamResponse).range_response
            except RpcError as error:
                may_fall_back = error.code == Status.UNIMPLEMENTED and not must_stream
                if not may_fall_back:
                    raise
        return client.call("/etcdserverpb.KV/Range", request, rpc.RangeResponse)


def put_request(context: Context, standard_input: bool = True) -> rpc.PutRequest:
    """Build the request for a ``put`` command line. ``standard_input`` allows a value from stdin."""
    usage_error = "put command needs 1 argument and input from stdin or 2 arguments"
    context.require(bool(context.arguments), usage_error)
    value = b""
    if context.flag("ignore-value"):
        context.require(
            len(context.arguments) == 1, "put command needs only 1 argument when 'ignore-value' is set"
        )
    elif len(context.arguments) > 1:
        value = context.raw(1)
    else:
        value = sys.stdin.buffer.read() if standard_input else b""
        context.require(bool(value), usage_error)
    return rpc.PutRequest(
        key=context.raw(0),
        value=value,
        lease=lease_id(context.text("lease"), "bad lease ID ({}), expecting ID in Hex"),
        prev_kv=context.flag("prev-kv"),
        ignore_value=context.flag("ignore-value"),
        ignore_lease=context.flag("ignore-lease"),
    )


def put(context: Context) -> None:
    """``put``."""
    request = put_request(context)
    response = call_once(context.settings(), "/etcdserverpb.KV/Put", request, rpc.PutResponse)
    context.show("put", response)


def delete_request(context: Context) -> rpc.DeleteRangeRequest:
    """Build the request for a ``del`` command line."""
    context.require(
        len(context.arguments) in (1, 2),
        "del command needs one argument as key and an optional argument as range_end",
    )
    context.require(not (context.flag("prefix") and context.flag("from-key")), _PREFIX_AND_FROM_KEY)
    key, end = _parse_range(context)
    if len(context.arguments) == 2 and not context.flag("range"):
        write_error(
            f"Warning: Keys between {quoted(key)} and {quoted(end)} will be deleted. Please interrupt the "
            "command within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay.\n"
        )
        time.sleep(2)  # Fixed: time for the user to interrupt.
    return rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=context.flag("prev-kv"))


def delete(context: Context) -> None:
    """``del``."""
    request = delete_request(context)
    response = call_once(context.settings(), "/etcdserverpb.KV/DeleteRange", request, rpc.DeleteRangeResponse)
    context.show("delete", response)


def compaction(context: Context) -> None:
    """``compaction``."""
    context.require(len(context.arguments) == 1, "compaction command needs 1 argument")
    try:
        revision = parse_int(os.fsdecode(context.raw(0)))
    except ValueError as error:
        raise Failure(ERROR, str(error)) from None
    request = rpc.CompactionRequest(revision=revision, physical=context.flag("physical"))
    call_once(context.settings(), "/etcdserverpb.KV/Compact", request, rpc.CompactionResponse)
    write(f"compacted revision {revision}\n")
