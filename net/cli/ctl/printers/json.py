"""``--write-out=json``: responses as Go's JSON encoder writes etcd's structs.

Fields use their protobuf names and are omitted when empty. Integers and enums are numbers, and bytes are
Base64. A few responses use the structs of etcd's client library instead of the protobuf messages.
"""

from __future__ import annotations

import json
import re
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Sequence
from itertools import compress
from operator import attrgetter
from typing import Any, Final

from ..output import write

#: The items of a list that are encoded together. It bounds the memory for intermediate texts.
_BATCH_ITEMS: Final = 1000
_CPP_BOOL: Final = 7
_CPP_MESSAGE: Final = 10
_CPP_STRING: Final = 9
_TYPE_BYTES: Final = 12
_ESCAPED: Final = re.compile("[<>&\u2028\u2029]")
#: The IDs in a membership response. A string cannot match, because its quotes are escaped.
_MEMBER_IDS: Final = re.compile(r'([{,]"(?:cluster_id|member_id|ID)":)(\d+)')


def _json_string(value: str) -> str:
    """Return a JSON string that also escapes the characters that Go escapes for HTML."""
    plain = value.encode("utf-8", "replace").decode()
    return _ESCAPED.sub(lambda match: f"\\u{ord(match[0]):04x}", json.dumps(plain, ensure_ascii=False))


def _bytes(value: bytes) -> str:
    return f'"{b2a_base64(value, newline=False).decode()}"'


def _texts(field: Any, values: Sequence[Any]) -> Iterable[object]:
    """Return objects whose ``str`` is the JSON for each of these values of a field."""
    if field.cpp_type == _CPP_MESSAGE:
        return _objects(values)
    if field.type == _TYPE_BYTES:
        return map(_bytes, values)
    if field.cpp_type == _CPP_STRING:
        return map(_json_string, values)
    return map(_bool_text, values) if field.cpp_type == _CPP_BOOL else values


def _column(field: Any, messages: Sequence[Any]) -> list[str]:
    """Return a field of each message as ``,"name":value``.

    The text is "" where Go's encoder omits the field: for an empty list, an absent message or a zero value.
    """
    values = list(map(attrgetter(field.name), messages))
    are_set = [message.HasField(field.name) for message in messages] if field.has_presence else values
    set_values = list(compress(values, are_set))
    start = f',"{field.name}":'
    end = ""
    if field.containing_oneof is not None:
        # In Go's structs, a oneof is an object of its own, named after the oneof, with the field that is set.
        start = f',"{field.containing_oneof.name.capitalize()}":{{"{field.name}":'
        end = "}"
    if field.is_repeated:
        texts = [f"{start}{_array(field, items)}" for items in set_values]
    else:
        texts = [f"{start}{text}{end}" for text in _texts(field, set_values)]
    if len(texts) == len(messages):
        return texts
    remaining = iter(texts)
    return [next(remaining) if is_set else "" for is_set in are_set]


def _array(field: Any, items: Sequence[Any]) -> str:
    batches = (items[first : first + _BATCH_ITEMS] for first in range(0, len(items), _BATCH_ITEMS))
    return f"[{','.join(','.join(map(str, _texts(field, batch))) for batch in batches)}]"


def _objects(messages: Sequence[Any]) -> list[str]:
    """Encode messages of one type as JSON objects. Each field's descriptor is inspected once for them all."""
    fields = messages[0].DESCRIPTOR.fields if messages else ()
    if not fields:
        return ["{}"] * len(messages)
    columns = [_column(field, messages) for field in fields]
    return [f"{{{text[1:]}}}" for text in map("".join, zip(*columns, strict=True))]  # without the first comma


def message_json(message: Any) -> str:
    """Encode a protobuf message as a JSON object."""
    return _objects([message])[0]


def _with_header(response: Any, *fields: str) -> str:
    """Return a JSON object with the header's fields inlined next to ``fields``."""
    header_fields = message_json(response.header)[1:-1]
    return "{" + ",".join(filter(None, (header_fields, *fields))) + "}"


def _watch(response: Any, *_: Any) -> str:
    events = f"[{','.join(_objects(response.events[:]))}]" if response.events else "null"
    return (
        f'{{"Header":{message_json(response.header)},"Events":{events},'
        f'"CompactRevision":{response.compact_revision},"Canceled":{_bool_text(response.canceled)},'
        f'"Created":{_bool_text(response.created)},"CancelReason":{_json_string(response.cancel_reason)}}}'
    )


def _bool_text(value: bool) -> str:
    return "true" if value else "false"


def _grant(response: Any, *_: Any) -> str:
    return _with_header(
        response, f'"ID":{response.ID}', f'"TTL":{response.TTL}', f'"Error":{_json_string(response.error)}'
    )


def _keep_alive(response: Any, *_: Any) -> str:
    return _with_header(response, f'"ID":{response.ID}', f'"TTL":{response.TTL}')


def _time_to_live(response: Any, *_: Any) -> str:
    keys = f"[{','.join(_bytes(key) for key in response.keys)}]" if response.keys else "null"
    return _with_header(
        response,
        f'"id":{response.ID}',
        f'"ttl":{response.TTL}',
        f'"granted-ttl":{response.grantedTTL}',
        f'"keys":{keys}',
    )


def _leases(response: Any, *_: Any) -> str:
    leases = ",".join(f'{{"id":{lease.ID}}}' for lease in response.leases)
    return _with_header(response, f'"leases":[{leases}]')


def _per_endpoint(name: str) -> Callable[..., str]:
    """Return a formatter for pairs of an endpoint and a response, which it puts under ``name``."""

    def format_responses(responses: Any, *_: Any) -> str:
        parts = (
            f'{{"Endpoint":{_json_string(endpoint)},"{name}":{message_json(response)}}}'
            for endpoint, response in responses
        )
        return f"[{','.join(parts)}]" if responses else "null"

    return format_responses


def _health(responses: Any, *_: Any) -> str:
    parts = []
    for health in responses:
        fields = [f'"endpoint":{_json_string(health.endpoint)}', f'"health":{_bool_text(health.healthy)}']
        fields.append(f'"took":"{health.took}"')
        if health.error:
            fields.append(f'"error":{_json_string(health.error)}')
        parts.append("{" + ",".join(fields) + "}")
    return f"[{','.join(parts)}]" if responses else "null"


def _db_status(response: Any, *machines: Any) -> str:
    """Format ``snapshot status``. The field ``machines`` appears only if there are any."""
    listed = ",".join(
        f'{{"name":{_json_string(machine.name)},"version":{machine.version},'
        f'"rows":{machine.rows},"size":{machine.size}}}'
        for machine in machines
    )
    more = f',"machines":[{listed}]' if listed else ""
    return (
        f'{{"hash":{response.hash},"revision":{response.revision},"totalKey":{response.total_key},'
        f'"totalSize":{response.total_size},"version":{_json_string(response.version)}{more}}}'
    )


def _db_hash(numbers: tuple[int, int, int]) -> str:
    return '{{"hash":{},"hashRevision":{},"compactRevision":{}}}'.format(*numbers)


_FORMATTERS: Final[dict[str, Callable[..., str]]] = {
    "watch": _watch,
    "grant": _grant,
    "keep_alive": _keep_alive,
    "time_to_live": _time_to_live,
    "leases": _leases,
    "status": _per_endpoint("Status"),
    "hashkv": _per_endpoint("HashKV"),
    "health": _health,
    "db_hash": _db_hash,
}


class JsonPrinter:
    """The printer for ``--write-out=json``."""

    format = "json"

    def __init__(self, hexadecimal: bool) -> None:
        self._hex = hexadecimal
        self.value_only = False

    def show(self, kind: str, response: Any, *more: Any) -> None:
        if kind == "db_status":
            write(_db_status(response, *more) + "\n")
            return
        formatter = _FORMATTERS.get(kind)
        text = formatter(response) if formatter else message_json(response)
        if self._hex and kind.startswith("member_"):
            text = _MEMBER_IDS.sub(lambda match: f'{match[1]}"{int(match[2]):x}"', text)
        write(text + "\n")
