"""Read recorded histories: Tercet's (CBOR, JSON lines), Jepsen logs, and events in EDN or JSON.

A reader never guesses: input that it does not understand raises ``ValueError`` with the line. Jepsen's
formats follow Jepsen's rules. ``:fail`` means that the operation did not take place, so a failed cas says
nothing about the register. ``:info``, or no completion, means that it may take effect at any later time.
The position of an event among those of the clients is its time. Operations of the nemesis are only listed.

Source: the docstrings of ``knossos.history``, ``jepsen.independent`` and ``jepsen.util/op->str``.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from tercet.net.common.user_files import is_utf_16

from .cbor_seq import is_sequence
from .edn import Form, Map, parse, to_text
from .format import (
    Header,
    History,
    NemesisEvent,
    Operation,
    Scalar,
    Term,
    Validator,
    Value,
    decode,
    decode_lines,
)
from .json_events import parse_events

JEPSEN_FORMATS: Final = ("jepsen", "edn", "json")
FORMATS: Final = ("cbor", "tercet", *JEPSEN_FORMATS)
#: Starts the ``error`` of an operation that the file never completes.
INCOMPLETE: Final = "no completion for the invocation"

#: The model that each supported ``:f`` belongs to.
_MODELS: Final = {
    "read": "cas-register", "write": "cas-register", "cas": "cas-register",
    "get": "kv", "put": "kv", "append": "kv", "add": "counter",
}  # fmt: skip
_READS: Final = ("read", "get")
_TYPES: Final = ("invoke", "ok", "fail", "info")
_NEMESIS: Final = Term(":nemesis")

_LOGGER: Final = r"\bjepsen\.(?:util|print)(?::| +-)?\s+"
#: PROCESS TYPE F VALUE [ERROR], after the logger's prefix (console, jepsen.log) or alone (history.txt).
_LOG_EVENT: Final = re.compile(
    rf"(?P<prefix>.*?{_LOGGER})??\s*(?P<process>\d+|:nemesis)\s+(?P<type>:\S+)\s+(?P<f>\S+)\s+(?P<rest>\S.*)"
)
#: Remains of an event. A line that has them but is not an event is damaged, or in an unknown layout.
_LOG_REMAINS: Final = re.compile(
    rf"{_LOGGER}(?:[\d:]|\S*\s+:)|(?<!:type)\s:(?:{'|'.join(_TYPES)})\s+:(?:{'|'.join(_MODELS)})\b"
)
_LOG_TEST_START: Final = re.compile(r"\bjepsen\.core\b.*(?:Running test|Relative time begins now)")
_LOG_START: Final = re.compile(rb"\bjepsen\.[a-z]|^[ \t]*(?:\d+|:nemesis)\s+:[a-z]+\s+:", re.MULTILINE)
_EDN_START: Final = re.compile(rb"(?:[\s,]|;[^\n]*\n)*+[\[(]?(?:[\s,]|;[^\n]*\n)*+(?:#[\w.]+\s*)?\{\s*:")
_JSON_EVENT: Final = re.compile(rb'"type"\s*:\s*":?(?:invoke|ok|fail|info)"')
#: When a client throws an exception, Jepsen logs this and a stack trace, but no completion.
_LOG_CRASH: Final = re.compile(r"\bjepsen\.[a-z.]+\W+Process (\d+) crashed")
_UNDECODABLE: Final = "\N{REPLACEMENT CHARACTER}"


class _Event(NamedTuple):
    """An invocation or a completion by a client. ``key`` is None in a history of a single object."""

    line: int
    process: int
    type: str
    f: str
    value: Form
    key: Form = None
    has_value: bool = True


def detect(data: bytes) -> str:
    """Return the format of a recording, one of ``FORMATS``; raise ``ValueError`` if it has none of them."""
    if is_sequence(data):
        return "cbor"
    data = _as_utf_8(data)
    if not data.strip():
        raise ValueError("the file is empty")
    if _EDN_START.match(data):
        return "edn"
    if data.lstrip().startswith((b"{", b"[")) and _JSON_EVENT.search(data):
        return "json"
    if data.lstrip().startswith(b"{"):
        return "tercet"
    if _LOG_START.search(data):
        return "jepsen"
    raise ValueError("line 1: not a history: need a CBOR sequence, JSON lines, a Jepsen log, or EDN maps")


def read_history(
    data: bytes, format: str | None = None, validate: Validator | None = None, *, has_own_model: bool = False
) -> History:
    """Read a recording.

    Args:
        format: one of ``FORMATS``; None detects it.
        validate: called with the header and each operation; its ``ValueError`` gets the operation's line.
        has_own_model: accept any ``:f``, and keep the values of its invocation and completion as they are.

    Raises:
        ValueError: the data is malformed, truncated or ambiguous. The message names the line or CBOR item.
    """
    format_name = format or detect(data)
    if format_name == "cbor":
        return decode(data, validate)
    if format_name == "tercet":
        return decode_lines(_as_utf_8(data), validate)
    if format_name in JEPSEN_FORMATS:
        text = re.sub(r"\r\r?\n", "\n", _as_utf_8(data).decode(errors="replace"))
        if format_name == "jepsen":
            return _read_log(text, validate, has_own_model=has_own_model)
        forms = parse(text) if format_name == "edn" else parse_events(text)
        return _read_maps(forms, text, validate, has_own_model=has_own_model)
    raise ValueError(f"unknown format {format_name!r}: need one of {', '.join(FORMATS)}")


def scalar(form: Form) -> Scalar:
    """Return an EDN form as the value of a register: collections become a ``Term``."""
    return Term(to_text(form)) if isinstance(form, list | Map) else form


def _as_utf_8(data: bytes) -> bytes:
    """Remove a byte order mark. Convert UTF-16, in which PowerShell redirects a test's output."""
    if is_utf_16(data):
        return data.decode("utf-16", errors="replace").encode()
    return data.removeprefix(BOM_UTF8)


def _require_decodable(events: list[_Event], text: str) -> None:
    """Raise ``ValueError`` if a key or value has lost characters. Messages may be in any encoding."""
    if _UNDECODABLE not in text:
        return
    for event in events:
        if event.type in ("invoke", "ok") and _UNDECODABLE in to_text([event.key, event.value]):
            raise ValueError(f"line {event.line}: invalid UTF-8")


def _read_log(text: str, validate: Validator | None, *, has_own_model: bool) -> History:
    """Read a Jepsen log. Other log messages are skipped, unless one of them may have been an event."""
    lines = text.split("\n")
    reader = _LogReader(has_logger=_has_logger(text))
    for number, line in enumerate(lines, 1):
        reader.read_line(number, line)
    events = reader.events + _crash_completions(reader.events, reader.crash_lines)
    _require_decodable(events, text)
    history = _history(events, validate, has_own_model=has_own_model)
    _require_no_lost_completion(events, reader.skipped_lines)
    if reader.events:
        _require_whole_last_read(reader.events[-1], lines, reader.values_by_text)
    return replace(history, nemesis=tuple(reader.nemesis))


class _LogReader:
    """Sorts the lines of a Jepsen log into events and other messages.

    Args:
        has_logger: Whether the events follow a logger's prefix, as in jepsen.log but not in history.txt.
    """

    def __init__(self, *, has_logger: bool) -> None:
        self.events: list[_Event] = []
        self.nemesis: list[NemesisEvent] = []
        self.skipped_lines: list[int] = []
        self.crash_lines: dict[int, int] = {}  # by process
        self.values_by_text: dict[str, Form] = {}
        self._has_logger = has_logger
        self._last_event_has_error = False

    def read_line(self, number: int, line: str) -> None:
        match = _LOG_EVENT.fullmatch(line)
        # Either all events of a file follow a logger's prefix, or none does.
        if match is not None and bool(match["prefix"]) == self._has_logger and not _hides_event(match):
            self._add_event(number, match)
        elif line.strip():
            self._skip_message(number, line)

    def _add_event(self, number: int, match: re.Match[str]) -> None:
        self.events += _log_event(number, match, self.values_by_text)
        if match["process"] == _NEMESIS.text:
            self.nemesis.append(_nemesis_event(len(self.events), match["f"], match["rest"]))
        self._last_event_has_error = match["type"] in (":fail", ":info")

    def _skip_message(self, number: int, line: str) -> None:
        """Skip a line that is not an event. Raise ``ValueError`` if that could change the history."""
        # history.txt has no log messages, but the error in its last column may have several lines.
        may_be_message = self._has_logger or self._last_event_has_error
        if not may_be_message or _LOG_REMAINS.search(line):
            raise ValueError(f"line {number}: cannot read the operation in {line.strip()[:200]!r}")
        if self.events and _LOG_TEST_START.search(line):
            raise ValueError(f"line {number}: a second test starts here; check each test's log separately")
        self.skipped_lines.append(number)
        crash = _LOG_CRASH.search(line)
        if crash is not None:
            process = int(crash[1])
            self.crash_lines[process] = number


def _last_events(events: list[_Event]) -> list[_Event]:
    """Return the last event of each process."""
    return list({event.process: event for event in events}.values())


def _crash_completions(events: list[_Event], crash_lines: dict[int, int]) -> list[_Event]:
    """Return an :info completion for each process that crashed after its last invocation."""
    return [
        last._replace(line=crash_lines[last.process], type="info")
        for last in _last_events(events)
        if last.type == "invoke" and crash_lines.get(last.process, 0) > last.line
    ]


def _require_no_lost_completion(events: list[_Event], skipped_lines: list[int]) -> None:
    """Raise ``ValueError`` if a skipped line may be the damaged completion of a pending invocation."""
    for last in _last_events(events):
        if last.type == "invoke" and skipped_lines and skipped_lines[-1] > last.line:
            skipped = next(number for number in skipped_lines if number > last.line)
            raise ValueError(
                f"line {last.line}: this invocation has no completion, and line {skipped} is not an "
                "operation; the log may be damaged or truncated"
            )


def _require_whole_last_read(last: _Event, lines: list[str], value_texts: Iterable[str]) -> None:
    """Raise ``ValueError`` if the log may end in the middle of a number that a read returned.

    Without a final newline, "1" may be the beginning of "12", if the log has that value elsewhere.
    """
    # After a final newline, ``lines`` ends with an empty line, so no event is in the last one.
    if last.line != len(lines) or last.type != "ok" or last.f not in _READS:
        return
    last_value = lines[-1].split()[-1]
    if not last_value.isdigit():
        return
    extensions = re.findall(rf"\b{last_value}\d*", " ".join(value_texts))
    if any(extension != last_value for extension in extensions):
        raise ValueError(f"line {len(lines)}: no newline follows the value {last_value}; it may be truncated")


def _has_logger(text: str) -> bool:
    """Return whether events follow a logger's prefix. Errors in history.txt may name its classes too."""
    starts_with_event = re.match(r"\s*(?:\d+|:nemesis)\s+:[a-z]+\s+:", text)
    return not starts_with_event and re.search(r"\bjepsen\.[a-z]", text) is not None


def _hides_event(match: re.Match[str]) -> bool:
    """Return whether the text around an event has parts of another one, as when a newline is lost."""
    return any(_LOG_REMAINS.search(part or "") for part in (match["prefix"], match["rest"]))


def _log_event(line: int, match: re.Match[str], values: dict[str, Form]) -> list[_Event]:
    """Return the event of a log line, or nothing for the nemesis. ``values`` caches parsed values by text."""
    process = _NEMESIS if match["process"] == ":nemesis" else int(match["process"])
    type_ = Term(match["type"])
    f = Term(match["f"])
    rest = match["rest"].strip()
    if process == _NEMESIS or type_.text in (":fail", ":info"):  # the rest may be any error message
        return _client_event(line, process, type_, f, {})
    if rest not in values:
        forms = parse(rest, line)
        if len(forms) != 1:
            raise ValueError(f"line {line}: need one value, got {rest[:200]!r}")
        values[rest] = forms[0]
    return _client_event(line, process, type_, f, {":value": values[rest]})


def _nemesis_event(time: int, f: str, value: str) -> NemesisEvent:
    """Return an event from the EDN text of its ``:f`` and its ``:value``."""
    value = " ".join(value.split())
    return NemesisEvent(time, f.removeprefix(":"), "" if value == "nil" else value)


def _read_maps(forms: list[Form], text: str, validate: Validator | None, *, has_own_model: bool) -> History:
    """Read a series of maps, or one vector or list of maps. ``text`` is their source."""
    events: list[_Event] = []
    nemesis: list[NemesisEvent] = []
    if len(forms) == 1 and isinstance(forms[0], list):
        forms = forms[0]
    line = 1
    last_index = None
    for form in forms:
        if not isinstance(form, Map):
            raise ValueError(f"line {line} or later: need an operation map, got {to_text(form)[:200]}")
        line = form.line
        fields = form.fields
        if not fields.keys() >= {":process", ":type", ":f"}:
            raise ValueError(f"line {line}: need :process, :type and :f, got {to_text(form)[:200]}")
        index = fields.get(":index")
        if isinstance(index, int) and index >= 0:
            if last_index is not None and index <= last_index:
                raise ValueError(f"line {line}: :index {index} follows {last_index}; need events in order")
            last_index = index
        events += _client_event(line, fields[":process"], fields[":type"], fields[":f"], fields)
        if fields[":process"] == _NEMESIS:
            nemesis.append(_nemesis_event(len(events), to_text(fields[":f"]), to_text(fields.get(":value"))))
    _require_decodable(events, text)
    history = _history(events, validate, has_own_model=has_own_model)
    return replace(history, nemesis=tuple(nemesis))


def _client_event(line: int, process: Form, type_: Form, f: Form, fields: dict[str, Form]) -> list[_Event]:
    """Validate one event, and return it in a list. The list is empty for an event of the nemesis.

    ``fields`` is the event's EDN map, from which only :value and :key are taken.
    """
    kind = _keyword(type_)
    name = _keyword(f)
    if kind not in _TYPES:
        raise ValueError(f"line {line}: unknown :type {to_text(type_)}")
    if process == _NEMESIS and (kind == "info" or name not in _MODELS):
        return []
    if not isinstance(process, int):
        raise ValueError(f"line {line}: a client's :process must be an integer, got {to_text(process)}")
    if not name:
        raise ValueError(f"line {line}: :f must be a keyword, got {to_text(f)}")
    return [_Event(line, process, kind, name, fields.get(":value"), fields.get(":key"), ":value" in fields)]


def _require_builtin_operations(events: list[_Event]) -> None:
    """Raise ``ValueError`` for an event that no built-in model has, or that lacks its value."""
    for event in events:
        if event.f not in _MODELS:
            raise ValueError(
                f"line {event.line}: unknown :f :{event.f}; supported: {', '.join(_MODELS)}; "
                "for others, pass --model FILE.py:CLASS"
            )
        needs_value = event.type == "ok" or (event.type == "invoke" and event.f not in _READS)
        if needs_value and not event.has_value:
            raise ValueError(f"line {event.line}: :{event.type} :{event.f} has no :value")


def _keyword(form: Form) -> str:
    """Return a keyword's name, or "" for any other form."""
    return form.text[1:] if isinstance(form, Term) and form.text.startswith(":") else ""


def _history(events: list[_Event], validate: Validator | None, *, has_own_model: bool) -> History:
    """Pair invocations with completions. Operations are in completion order; incomplete ones come last."""
    if has_own_model:
        header = Header(model="class")
    else:
        _require_builtin_operations(events)
        header = Header(model=_model_of(events))
        events = _with_independent_keys(events)
    keys = _key_names(events)
    operations: list[Operation] = []
    pending: dict[int, tuple[_Event, Operation]] = {}

    def validate_and_add(line: int, operation: Operation) -> None:
        try:
            if validate is not None:
                validate(header, operation)
        except ValueError as error:
            raise ValueError(f"line {line}: {error}") from None
        operations.append(operation)

    for time, event in enumerate(events):
        where = f"line {event.line}: process {event.process}"
        if event.type == "invoke":
            if event.process in pending:
                earlier, _ = pending[event.process]
                raise ValueError(f"{where} invokes :{event.f} while line {earlier.line} is pending")
            key = keys[to_text(event.key)]
            value = scalar(event.value) if has_own_model else _input(event)
            operation = Operation(event.process, event.f, time, key=key, value=value)
            pending[event.process] = event, operation
        elif event.process not in pending:
            raise ValueError(f"{where} completes :{event.f} without an invocation")
        else:
            invocation, operation = pending.pop(event.process)
            has_result = has_own_model or event.f in _READS
            if not _completes(event, invocation, has_result=has_result):
                raise ValueError(f"{where} completes a different operation than in line {invocation.line}")
            line = event.line if event.type == "ok" else invocation.line  # only an :ok repeats the value
            validate_and_add(line, _with_outcome(operation, event, time, has_result=has_result))
    for invocation, operation in pending.values():
        validate_and_add(invocation.line, replace(operation, error=f"{INCOMPLETE} in line {invocation.line}"))
    return History(tuple(operations), header=header)


def _model_of(events: list[_Event]) -> str:
    """Return the model of the first operation other than :read, which registers and counters both have."""
    return next((_MODELS[event.f] for event in events if event.f != "read"), "cas-register")


def _with_outcome(operation: Operation, completion: _Event, time: int, *, has_result: bool) -> Operation:
    """Return an invoked operation with the outcome of its completion. After :info, it stays indeterminate."""
    if completion.type == "ok":
        result = scalar(completion.value) if has_result else None
        return replace(operation, returned=time, outcome="ok", result=result)
    if completion.type == "fail":
        return replace(operation, returned=time, outcome="fail")
    return operation


def _completes(completion: _Event, invocation: _Event, *, has_result: bool) -> bool:
    """Return whether two events describe one operation. Only an :ok has to repeat the key and the value."""
    if completion.f != invocation.f:
        return False
    if completion.type != "ok":
        return True
    same_value = has_result or to_text(completion.value) == to_text(invocation.value)
    return same_value and to_text(completion.key) == to_text(invocation.key)


def _input(invocation: _Event) -> Value:
    """Return the ``Operation.value`` of an invocation: None for a read, and (expected, new) for a cas."""
    if invocation.f in _READS:
        return None
    if invocation.f != "cas":
        return scalar(invocation.value)
    pair = _pair(invocation.value)
    if pair is None:
        raise ValueError(
            f"line {invocation.line}: :cas needs [expected new], got {to_text(invocation.value)}"
        )
    expected, new = pair
    return scalar(expected), scalar(new)


def _pair(form: Form) -> tuple[Form, Form] | None:
    return (form[0], form[1]) if isinstance(form, list) and len(form) == 2 else None


def _proves_independent_keys(invocation: _Event) -> bool:
    """Return whether this is a read of [key nil] or a cas of [key [expected new]]."""
    pair = _pair(invocation.value)
    if pair is None:
        return False
    key, value = pair
    if key is None:
        return False
    if invocation.f in _READS:
        return value is None
    return invocation.f == "cas" and _pair(value) is not None and _pair(key) is None


def _with_independent_keys(events: list[_Event]) -> list[_Event]:
    """Split values of the form [key value], as ``jepsen.independent`` writes them, if the history uses them.

    Unless an invocation proves that it does, a vector is an ordinary value.
    """
    invoked_with_pair = [event for event in events if event.type == "invoke" and _pair(event.value)]
    evidence = next(filter(_proves_independent_keys, invoked_with_pair), None)
    if evidence is None:
        for event in invoked_with_pair:
            if event.f in _READS:
                raise ValueError(f"line {event.line}: {to_text(event.value)} may be a value or [key value]")
        return events
    return [_split_key_from_value(event, evidence.line) for event in events]


def _split_key_from_value(event: _Event, example_line: int) -> _Event:
    """Move the key of a value [key value] into its own field. ``example_line`` is for the error message."""
    if event.type not in ("invoke", "ok"):
        return event  # the values of :fail and :info are not used
    pair = _pair(event.value)
    if pair is None or event.key is not None:
        raise ValueError(
            f"line {event.line}: need [key value] as in line {example_line}, and no :key; "
            f"got {to_text(event.value)}"
        )
    key, value = pair
    return event._replace(key=key, value=value)


def _key_names(events: list[_Event]) -> dict[str, str]:
    """Map the EDN text of each key to a distinct ``Operation.key``: 1 and "1" are different keys."""
    invocations = [event for event in events if event.type == "invoke"]
    keyless = [event for event in invocations if event.key is None]
    if len(keyless) == len(invocations):
        return {"nil": ""}
    if keyless:
        raise ValueError(f"line {keyless[0].line}: this operation has no key, but others have one")
    keys = {to_text(event.key): event.key for event in invocations}
    are_all_strings = all(isinstance(key, str) for key in keys.values())
    return {text: str(key) if are_all_strings else text for text, key in keys.items()}
