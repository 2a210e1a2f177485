"""Describe the protobuf messages of a cluster's API in one line, and list the objects that they name."""

from __future__ import annotations

import json
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any, Final

from google.protobuf.message import Message

from ..common.characters import is_text, quoted_unless_plain, readable
from ..common.objects import ObjectId
from ..protocols.exchange import abbreviate

_KEY_CHARS: Final = 60
_VALUE_CHARS: Final = 24
_JSON_CHARS: Final = 70
_TEXT_CHARS: Final = 90
_ITEMS_MAX: Final = 4
#: A large response names thousands of keys, and its request already has their range.
_OBJECTS_MAX: Final = 64
_HIDDEN_FIELDS: Final = frozenset(("header", "password", "hashedPassword", "range_end", "inline_failure"))
#: Clients vary these in ordinary requests.
_INCIDENTAL_FIELDS: Final = frozenset(
    ("limit", "sort_order", "sort_target", "keys_only", "count_only", "prev_kv", "value", "watch_id")
)
_REVISION_FIELDS: Final = frozenset(("revision", "start_revision", "compact_revision", "mod_revision"))
#: The messages whose ``name`` is a lock or an election, and so the prefix of its keys.
_NAMED_PREFIXES: Final = frozenset(
    ("LockRequest", "CampaignRequest", "LeaderRequest", "LeaderKey")
)  # fmt: skip
#: The fields whose values are shown without the field's name.
_SELF_EXPLANATORY_FIELDS: Final = ("key", "events", "kvs", "token")
#: The fields of a ``CallRequest`` that are shown together, as in "shop.hold('ann', 1)".
_CALL_FIELDS: Final = ("machine", "method", "arguments")
_RELATIONS: Final = ("=", ">", "<", "!=")  # by ``Compare.CompareResult``


def describe_key(key: bytes, range_end: bytes = b"") -> str:
    """Return a key, a prefix such as ``a/*``, or a range such as ``a..c``."""
    _, _, name = str(ObjectId.key(key, range_end)).partition(" ")
    return abbreviate(name, _KEY_CHARS) or "''"


def describe_value(value: bytes | str, limit: int = _VALUE_CHARS) -> str:
    """Return a quoted value. A long one is shown by its ends and its size."""
    text = value if isinstance(value, str) else value.decode(errors="surrogateescape")
    quote = _literal
    if isinstance(value, bytes) and not is_text("".join(text.split())):
        text = value.decode("latin-1")
        quote = ascii
    if len(text) <= limit:
        return quote(text)
    end_chars = limit // 3
    return f"{quote(text[:end_chars])}...{quote(text[-end_chars:])} ({len(value):,} bytes)"


def _literal(value: object, /) -> str:
    return readable(repr(value))


def describe_json(text: str | bytes) -> str:
    """Return JSON as a short Python literal. Invalid JSON is quoted."""
    try:
        return abbreviate(_literal(json.loads(text)), _JSON_CHARS)
    except (ValueError, RecursionError):
        return abbreviate(_literal(text), _JSON_CHARS)


def describe_arguments(text: str) -> str:
    """Return a JSON array or object as the arguments of a call."""
    try:
        arguments = json.loads(text or "[]")
    except (ValueError, RecursionError):
        arguments = None
    if isinstance(arguments, dict):
        items = [f"{name}={abbreviate(_literal(value), _JSON_CHARS)}" for name, value in arguments.items()]
    elif isinstance(arguments, list):
        items = [abbreviate(_literal(value), _JSON_CHARS) for value in arguments]
    else:
        items = [describe_json(text)]
    return ", ".join(items)


def join_first(items: list[str], separator: str = ", ") -> str:
    """Join a few items. Of a longer list, keep the first ones and the last."""
    if len(items) <= _ITEMS_MAX:
        return separator.join(items)
    omitted = f"... {len(items) - _ITEMS_MAX + 1:,} more"
    return separator.join([*items[: _ITEMS_MAX - 2], omitted, items[-1]])


class MessageReader:
    """Reads the messages of one run. ``member_names`` has the host of each member ID."""

    def __init__(self, member_names: Mapping[int, str]) -> None:
        self._member_names = member_names

    def member(self, member_id: int) -> str:
        """Return a member's name, or its ID in hexadecimal if it has never started."""
        return self._member_names.get(member_id) or f"{member_id:x}"

    def describe(self, message: Any) -> str:
        """Return the fields that are set, without the header. The text of an empty message is ""."""
        match message.DESCRIPTOR.name:
            case "KeyValue":
                return self._describe_key_value(message)
            case "Event":
                if message.type == message.DELETE:
                    return f"delete {describe_key(message.kv.key)} (revision {message.kv.mod_revision})"
                return f"put {self._describe_key_value(message.kv)}"
            case "Compare":
                return self._describe_comparison(message)
            case "CallRequest":
                return self._describe_call_request(message)
            case "TableKeysRequest":
                purpose = "waits for a change" if message.wait_ms else "updates a local copy"
                return f"of {message.machine}.{message.field}, which {purpose}"
            case "TxnRequest":
                return self._describe_txn_request(message)
            case "TxnResponse":
                return self._describe_txn_response(message)
            case "RangeResponse" if not message.count and not message.kvs:
                return "no keys"
            # If the response has all keys of its range, their count adds nothing.
            case "RangeResponse" if message.count == len(message.kvs) and not message.more:
                return join_first([self._describe_key_value(item) for item in message.kvs])
            # Protobuf omits a field that is 0, but the reader needs to see this TTL.
            case "LeaseKeepAliveResponse" | "LeaseTimeToLiveResponse" if not message.TTL:
                return f"lease {message.ID}, TTL 0"
        return ", ".join(self._describe_fields(message))

    def objects(self, message: Message) -> tuple[ObjectId, ...]:
        """Return the objects that a message and its parts name."""
        return tuple(dict.fromkeys(_objects_in(message)))[:_OBJECTS_MAX]

    def field_names(self, request: Any) -> str:
        """Return the names of the fields that a request sets, such as "create_request(key start_revision)".

        Requests with equal results count as similar, so the story can favor an unusual one. The fields of a
        nested message are in parentheses, and ``_INCIDENTAL_FIELDS`` are left out.
        """
        if request.DESCRIPTOR.name == "TxnRequest":  # nearly every transaction would be unusual
            return ""
        names = []
        for field, value in request.ListFields():
            first_value = value[0] if field.is_repeated else value
            if isinstance(first_value, Message):
                names.append(f"{field.name}({self.field_names(first_value)})")
            elif field.name not in _INCIDENTAL_FIELDS:
                names.append(field.name)
        return " ".join(names)

    def _describe_fields(self, message: Any, omitted: Container[str] = ()) -> Iterator[str]:
        """Yield a phrase for each field that is set, unless it is hidden or ``omitted``."""
        for field, value in message.ListFields():
            if field.name in _HIDDEN_FIELDS or field.name in omitted:
                continue
            items = list(value) if field.is_repeated else [value]
            text = join_first([self._describe_field_value(message, field, item) for item in items], "; ")
            if field.name in _SELF_EXPLANATORY_FIELDS:
                yield text
            elif field.name == "ID" and _is_about_lease(message):
                yield f"lease {text}"
            elif value is True:
                yield field.name
            elif field.message_type is not None:
                yield f"{field.name} ({text})" if text else field.name
            else:
                yield f"{field.name} {text}"

    def _describe_field_value(self, message: Any, field: Any, value: Any) -> str:
        """Return the text for one value of a field. A member's ID becomes its name."""
        if field.message_type is not None:
            # Iterating over a map yields its keys, which are no messages.
            return self.describe(value) if isinstance(value, Message) else str(value)
        if field.enum_type is not None and value in field.enum_type.values_by_number:
            return str(field.enum_type.values_by_number[value].name)
        if isinstance(value, bytes):
            if field.name == "key":
                return describe_key(value, getattr(message, "range_end", b""))
            return describe_key(value) if field.name in ("name", "keys") else describe_value(value)
        if isinstance(value, str):
            if field.name == "token":  # keep it whole, so that ``Labels`` can replace it
                return value
            return abbreviate(quoted_unless_plain(value), _TEXT_CHARS)
        return self._member_names.get(value) or str(value)

    def _describe_key_value(self, item: Any) -> str:
        lease = f", lease {item.lease}" if item.lease else ""
        # A response to ``keys_only`` lacks the value, which looks like an empty one.
        value = f" = {describe_value(item.value)}" if item.value else ""
        return f"{describe_key(item.key)}{value} (revision {item.mod_revision}{lease})"

    def _describe_comparison(self, compare: Any) -> str:
        target = compare.WhichOneof("target_union") or "version"
        operand = getattr(compare, target)
        text = describe_value(operand) if isinstance(operand, bytes) else operand
        relation = _RELATIONS[compare.result] if 0 <= compare.result < len(_RELATIONS) else "?"
        return f"{target}({describe_key(compare.key, compare.range_end)}) {relation} {text}"

    def _describe_call_request(self, request: Any) -> str:
        """Return the call as the line of its command shows it, followed by the other fields."""
        call = f"{request.machine}.{request.method}({describe_arguments(request.arguments)})"
        text = abbreviate(quoted_unless_plain(call), _TEXT_CHARS)
        return ", ".join([text, *self._describe_fields(request, omitted=_CALL_FIELDS)])

    def _describe_txn_request(self, request: Any) -> str:
        """Return text such as "if version(a) = 0 then put a, value '1' else range a"."""
        parts = []
        if request.compare:
            conditions = [self._describe_comparison(compare) for compare in request.compare]
            parts.append(f"if {join_first(conditions, ' and ')} then")
        parts.append(self._describe_branch(request.success) or "nothing")
        if request.failure:
            parts.append(f"else {self._describe_branch(request.failure)}")
        return " ".join(parts)

    def _describe_branch(self, operations: Iterable[Any]) -> str:
        return join_first([self._describe_operation(operation) for operation in operations], "; ")

    def _describe_txn_response(self, response: Any) -> str:
        results = [text for text in map(self._describe_operation, response.responses) if text]
        branch = "succeeded" if response.succeeded else "took the else branch"
        return f"{branch}: {join_first(results, '; ')}" if results else branch

    def _describe_operation(self, operation: Any) -> str:
        """Return the text of a ``RequestOp`` or a ``ResponseOp``, each of which has at most one field."""
        for field, value in operation.ListFields():
            text = self.describe(value)
            if field.name.startswith("response_"):
                return text
            return f"{field.name.removeprefix('request_')} {text}"
        return ""


def _is_about_lease(message: Any) -> bool:
    return bool(message.DESCRIPTOR.name.startswith("Lease"))


def _objects_in(message: Any) -> Iterator[ObjectId]:
    """Yield the objects that the fields of a message and of its nested messages name, without the header."""
    for field, value in message.ListFields():
        if field.name == "header":
            continue
        items = list(value)[:_OBJECTS_MAX] if field.is_repeated else [value]
        for item in items:
            if isinstance(item, Message):
                yield from _objects_in(item)
                continue
            named_object = _object_of(message, field.name, item)
            if named_object is not None:
                yield named_object


def _object_of(message: Any, field: str, value: Any) -> ObjectId | None:
    """Return the object that one scalar field names, or None."""
    message_type = message.DESCRIPTOR.name
    if field in ("key", "keys") and isinstance(value, bytes):
        return ObjectId.key(value, getattr(message, "range_end", b""))
    if field == "lease" or (field == "ID" and _is_about_lease(message)):
        return ObjectId.lease(value) if value else None
    if field in _REVISION_FIELDS:
        return ObjectId.revision(value)
    if field == "token":
        return ObjectId.token(value)
    if field == "machine":
        return ObjectId.machine(value)
    if field == "id" and message_type in ("Session", "OpenSessionResponse"):
        return ObjectId.session(value)
    if field == "name" and message_type in _NAMED_PREFIXES:
        return ObjectId.prefix(value + b"/")
    if field == "role" or (field == "name" and message_type.startswith("AuthRole")):
        return ObjectId.role(value)
    if field in ("name", "user") and message_type.startswith("Auth"):
        return ObjectId.user(value)
    return None
