"""Decode RESP2 and RESP3, the protocols of Redis. A MULTI block with its EXEC is one exchange.

Source: "Redis serialization protocol specification". Celery's messages follow its "Message Protocol".
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha1
from typing import Any, Final, NamedTuple

from .exchange import Exchange, abbreviate, describe_bytes, join_some, shorten_uuids
from .patterns import form_of, is_falsy, periods_among_numbers, times_in, without_ids

__all__ = ["GREETING", "decode"]

GREETING: Final = re.compile(rb"\*\d+\r\n\$")
_VALUE_CHARS: Final = 60
_CALL_CHARS: Final = 220
_OUTCOME_CHARS: Final = 150
_ID_CHARS: Final = 8  # of a task's ID or a script's SHA-1

_BLOCKING: Final = re.compile(rb"B[LRZ](M?POP|MOVE).*|XREAD.*|WAIT")
_READ: Final = re.compile(
    rb"[HM]?GET|HMGET|HGETALL|GET(RANGE|BIT)|H?EXISTS|P?TTL|TYPE|H?KEYS|HVALS|[HSZ]?SCAN|(STR|[HLX])LEN"
    rb"|[LXZ](REV)?RANGE(BY.*)?|LINDEX|LPOS|[SZ]CARD|SMEMBERS|SM?ISMEMBER|Z(M?SCORE|(REV)?RANK|COUNT)"
    rb"|XREAD|XPENDING|DBSIZE|(UN)?WATCH|[PS]?(UN)?SUBSCRIBE|.*_RO"
)
#: The writes whose reply is nil or 0 only if they have changed nothing. That does not hold for DECR or HSET.
_CONDITIONAL: Final = re.compile(rb".*POP.*|B?LMOVE|XREADGROUP|H?SETNX|SET|[HX]?DEL|[LSZ]REM.*|SADD|P?EXPIRE")
_ROUTINE: Final = re.compile(
    rb"HELLO|AUTH|CLIENT|SELECT|PING|ECHO|INFO|COMMAND|CONFIG|SCRIPT|FUNCTION|TIME|QUIT"
)
#: The keys and channels with which Celery, Dramatiq and RQ keep track of their workers and queues.
_ROUTINE_KEY: Final = re.compile(
    rb"_kombu\.binding|celeryev|\.pidbox|^unacked_(mutex|index)$|__heartbeats__|^rq:(worker|pubsub|clean)"
)
#: The commands whose effect is unknown, and whose numbers can mean anything.
_SCRIPT: Final = re.compile(rb"EVAL.*|FCALL.*")
#: The commands and the options of SET that are followed by a period, and its unit in seconds.
_EXPIRY_COMMANDS: Final = {b"EXPIRE": 1, b"SETEX": 1, b"PEXPIRE": 0.001, b"PSETEX": 0.001}
_EXPIRY_OPTIONS: Final = {b"EX": 1, b"PX": 0.001}
_NUMBER_BYTES_MAX: Final = 20
_EXAMINED_BYTES: Final = 1000  # of each argument, in the search for periods and timestamps
_SUBSCRIPTION: Final = re.compile(rb"[ps]?(un)?subscribe")
_PUBLICATIONS: Final = (b"message", b"pmessage", b"smessage")
_UNACKED: Final = b"unacked"  # the hash in which Celery keeps the messages that workers have taken


class _Error(NamedTuple):
    message: bytes


class _Push(list[Any]):
    """A message of RESP3 that is no reply."""


class _Value(NamedTuple):
    value: Any  # bytes, a number, None, an ``_Error``, or a list of these
    start: int  # the position of its first byte
    end: int  # the position after its last byte


def decode(requests: bytes, responses: bytes) -> Iterator[Exchange]:
    """Yield the commands and the published messages. Raises ``ValueError`` and others for other bytes."""
    replies = _Replies(responses)
    block: list[_Value] = []  # the commands since MULTI
    for command in _values(requests):
        name = command.value[0].upper()
        if name == b"MONITOR" or [word.upper() for word in command.value[:2]] == [b"CLIENT", b"REPLY"]:
            return  # replies no longer correspond to commands
        reply = replies.next_for(command.value)
        yield from replies.take_publications()
        if name == b"MULTI" or block:
            block.append(command)
            if name in (b"EXEC", b"DISCARD"):
                yield _exchange(block, reply)
                block = []
        else:
            yield _exchange([command], reply)
    # Read on without a command, to collect the publications after the last reply.
    replies.next_for([b""])
    yield from replies.take_publications()


def _values(stream: bytes) -> Iterator[_Value]:
    """Yield the complete values of a stream."""
    start = 0
    with suppress(EOFError):
        while True:
            value, end = _parse(stream, start)
            yield _Value(value, start, end)
            start = end


def _parse(stream: bytes, start: int) -> tuple[Any, int]:
    """Return the value at ``start``, and its end. A map becomes a flat list. Raises ``EOFError``.

    The first byte is the type: ``_`` null, ``+,(#`` a value on one line, ``-`` an error, ``:`` an integer,
    ``$=!`` a string or an error with a length, ``*~>`` a list, and ``%|`` a map.
    """
    line_end = stream.find(b"\r\n", start)
    if line_end < 0:
        raise EOFError
    kind = stream[start : start + 1]
    line = stream[start + 1 : line_end]
    end = line_end + 2
    if kind == b"_" or (kind in b"$*" and line == b"-1"):
        return None, end
    if kind in b"+,(#":
        return line, end
    if kind == b"-":
        return _Error(line), end
    number = int(line)
    if kind == b":":
        return number, end
    if kind not in b"$=!*~>%|" or number < 0:
        raise ValueError(f"no value begins at byte {start}")
    if kind in b"$=!":
        if end + number + 2 > len(stream):
            raise EOFError
        data = stream[end : end + number]
        return _Error(data) if kind == b"!" else data, end + number + 2
    items = _Push() if kind == b">" else []
    for _ in range(2 * number if kind in b"%|" else number):
        item, end = _parse(stream, end)
        items.append(item)
    if kind == b"|":  # attributes precede the value that they describe
        return _parse(stream, end)
    return items, end


class _Replies:
    """Separates the replies to commands from the messages that a subscriber receives."""

    def __init__(self, stream: bytes) -> None:
        self._values = _values(stream)  # those that have not been consumed
        self._publications: list[Exchange] = []  # those that the caller has not taken
        self._has_subscribed = False  # the client has sent a command such as SUBSCRIBE
        self._is_subscribed = False  # the server has confirmed a subscription that still lasts

    def take_publications(self) -> list[Exchange]:
        publications = self._publications
        self._publications = []
        return publications

    def next_for(self, command: list[bytes]) -> _Value | None:
        """Return the reply to a command, or None. A subscription's reply is its first confirmation."""
        name = command[0].lower()
        if _SUBSCRIPTION.fullmatch(name):
            self._has_subscribed = True
        for reply in self._values:
            items = reply.value
            if not (isinstance(items, list) and items and isinstance(items[0], bytes)):
                return reply
            if self._has_subscribed and _SUBSCRIPTION.fullmatch(items[0]):
                # A confirmation has the command, a channel, and the number of subscriptions that remain.
                self._is_subscribed = items[2] > 0
                if items[0] == name and command[1:2] in ([], items[1:2]):
                    return reply._replace(value=b"OK")
            elif items[0] in _PUBLICATIONS and (self._is_subscribed or isinstance(items, _Push)):
                channel, message = items[-2:]
                self._publications.append(
                    Exchange(
                        call=f"message on {_describe(channel)}",
                        request=None,
                        response=(reply.start, reply.end),
                        outcome=_describe(message),
                        is_routine=_is_routine([b"PUBLISH", channel]),
                    )
                )
            elif not isinstance(items, _Push):
                return reply
        return None


def _exchange(commands: list[_Value], reply: _Value | None) -> Exchange:
    """Return the exchange of one command, or of a whole MULTI block with the reply to its last command."""
    sent = [command.value for command in commands]
    # Several commands are a MULTI block. Its reply lists the results of those between MULTI and EXEC.
    executed = sent[1:-1] if len(sent) > 1 else sent
    if sent[-1][0].upper() == b"DISCARD":
        executed = []
    shown = [command for command in sent if not _is_routine(command)] or sent
    exchange = Exchange(
        call=abbreviate("; ".join(map(_describe_command, shown)), _CALL_CHARS),
        request=(commands[0].start, commands[-1].end),
        is_write=any(not _READ.fullmatch(command[0].upper()) for command in executed),
        has_unknown_effect=any(map(_is_writing_script, executed)),
        is_routine=all(map(_is_routine, executed)),
        can_wait=_BLOCKING.fullmatch(sent[0][0].upper()) is not None,
    )
    _add_pattern(exchange, executed)
    if reply is None:
        return exchange
    results = reply.value if len(sent) > 1 and isinstance(reply.value, list) else [reply.value]
    exchange.response = (reply.start, reply.end)
    exchange.has_failed = any(isinstance(result, _Error) for result in results)
    exchange.is_empty = len(results) == len(executed) and all(map(_is_empty, executed, results))
    if len(sent) == 1 and _SCRIPT.fullmatch(sent[0][0].upper()) and not exchange.has_failed:
        exchange.is_negative = is_falsy(reply.value)
        exchange.result_form = form_of(reply.value)
    exchange.outcome = abbreviate(_describe(reply.value), _OUTCOME_CHARS)
    if len(sent) > 1 and reply.value is None:
        exchange.has_failed = True
        exchange.outcome = "not executed, because a watched key has changed"
    elif len(sent) > 1 and len(results) == len(executed) and not exchange.has_failed:
        kept = [result for command, result in zip(executed, results, strict=True) if command in shown]
        exchange.outcome = abbreviate(_describe(kept), _OUTCOME_CHARS)
    if isinstance(reply.value, _Error) and reply.value.message.startswith(b"NOSCRIPT"):
        exchange.has_failed = False  # the driver loads the script, and repeats the command
        exchange.is_routine = True
        exchange.pattern = ""
    if exchange.is_routine and sent[0][0].upper() == b"CLIENT":
        exchange.has_failed = False  # drivers try subcommands that older servers lack
    if not exchange.has_failed:
        _note_deliveries(exchange, executed)
    return exchange


def _add_pattern(exchange: Exchange, commands: list[list[bytes]]) -> None:
    """Fill in what the search needs to know about a command, or about those of a MULTI block."""
    exchange.pattern = "; ".join(dict.fromkeys(map(_name_of, commands)))
    commands = [command for command in commands if not _ROUTINE.fullmatch(command[0].upper())]
    if commands:
        exchange.subject = without_ids(describe_bytes(_first_key(commands[0]), _EXAMINED_BYTES))
    for command in commands:
        texts = [word[:_EXAMINED_BYTES].decode(errors="replace") for word in command[1:]]
        exchange.times += times_in(" ".join(texts))
        exchange.periods += _expiries(command)
        if _SCRIPT.fullmatch(command[0].upper()):
            exchange.periods += periods_among_numbers(texts[2:])  # after the script and the number of keys
        elif command[0].upper() in (b"XAUTOCLAIM", b"XCLAIM", b"XPENDING"):  # they name an idle time
            exchange.periods += periods_among_numbers(texts)


def _name_of(command: list[bytes]) -> str:
    """Return the name of a command, followed by that of its function or by the SHA-1 of its script."""
    name = command[0].upper()
    if len(command) == 1 or not _SCRIPT.fullmatch(name):
        return name.decode(errors="replace")
    if name.startswith(b"FCALL"):
        return f"FCALL {command[1].decode(errors='replace')}"
    is_hash = name.startswith(b"EVALSHA")
    digest = command[1].decode(errors="replace") if is_hash else sha1(command[1]).hexdigest()
    return f"EVAL {digest[:_ID_CHARS]}"


def _expiries(command: list[bytes]) -> Iterator[float]:
    """Yield the seconds after which a command lets its key expire."""
    name = command[0].upper()
    units_by_position = {2: _EXPIRY_COMMANDS[name]} if name in _EXPIRY_COMMANDS else {}
    if name in (b"SET", b"GETEX"):
        for position, word in enumerate(command[2:], start=2):
            if word.upper() in _EXPIRY_OPTIONS:
                units_by_position[position + 1] = _EXPIRY_OPTIONS[word.upper()]
    for position, unit in units_by_position.items():
        number = b"".join(command[position : position + 1])
        if number.isdigit() and len(number) <= _NUMBER_BYTES_MAX:
            yield int(number) * unit


def _is_writing_script(command: list[bytes]) -> bool:
    name = command[0].upper()
    return bool(_SCRIPT.fullmatch(name)) and not _READ.fullmatch(name)


def _is_empty(command: list[bytes], result: Any) -> bool:
    """Return whether the result of a command shows that it has found or changed nothing."""
    name = command[0].upper()
    if name == b"SET" and b"GET" in map(bytes.upper, command[3:]):  # nil is the previous value
        return False
    if _READ.fullmatch(name) or _CONDITIONAL.fullmatch(name):
        return result in (None, [], 0)
    return bool(result == [])  # as from a script that fetches jobs


def _note_deliveries(exchange: Exchange, commands: list[list[bytes]]) -> None:
    for name, *arguments in commands:
        if len(arguments) < 2 or not arguments[0].endswith(_UNACKED):  # a key can have a prefix
            continue
        if name.upper() == b"HSET":
            exchange.reserves = (arguments[1], _describe(arguments[-1]))
        elif name.upper() == b"HDEL":
            exchange.acknowledges += tuple(arguments[1:])


def _is_routine(command: list[bytes]) -> bool:
    name = command[0].upper()
    if _ROUTINE.fullmatch(name):
        return True
    return _ROUTINE_KEY.search(_first_key(command)) is not None


def _first_key(command: list[bytes]) -> bytes:
    """Return the argument at which most commands have their key, or b"" if there is none."""
    if _SCRIPT.fullmatch(command[0].upper()):
        has_keys = command[2:3] != [b"0"]
        return b"".join(command[3:4]) if has_keys else b""
    return b"".join(command[1:2])


def _describe_command(command: list[bytes]) -> str:
    name = command[0].upper()
    if name in (b"AUTH", b"HELLO"):  # they can contain a password
        return name.decode()
    if name.startswith(b"EVALSHA") and len(command) > 1:
        command = [name, command[1][:_ID_CHARS], *command[2:]]
    if _BLOCKING.fullmatch(name):  # Celery polls a list for each priority of each queue
        command = [word for word in command if b"\x06\x16" not in word]
    return join_some([_describe(word) for word in command], " ")


def _describe(value: Any) -> str:
    """Return a short text for a decoded value. A Celery message is summarized, and UUIDs are shortened."""
    if value is None:
        return "nil"
    if isinstance(value, _Error):
        return describe_bytes(value.message, _OUTCOME_CHARS)
    if isinstance(value, list):
        return f"[{join_some([_describe(item) for item in value])}]"
    if not isinstance(value, bytes):
        return str(value)
    celery_text = _describe_celery_message(value)
    if celery_text is not None:
        return describe_bytes(celery_text.encode(errors="replace"), _OUTCOME_CHARS)
    value = shorten_uuids(value.decode("latin-1")).encode("latin-1")
    # Celery separates the name of a queue from its priority with these two bytes.
    text = describe_bytes(value.replace(b"\x06\x16", b":"), _VALUE_CHARS)
    is_plain = text and (" " not in text or text.startswith(("{", "[", "<")))
    return text if is_plain else f"'{text}'"


def _describe_celery_message(data: bytes) -> str | None:
    """Return the text for a task or its result, or None for other data."""
    if not data.startswith((b'{"', b'[{"')):
        return None
    with suppress(ValueError, LookupError, TypeError):
        message = json.loads(data)
        if isinstance(message, list):  # in ``unacked``, with its exchange and routing key
            message = message[0]
        if "task_id" in message and "traceback" in message:
            result = abbreviate(json.dumps(message["result"]), _VALUE_CHARS)
            return f"<result of {message['task_id'][:_ID_CHARS]}: {message['status']} {result}>"
        headers = message["headers"]
        arguments = [headers["argsrepr"][1:-1].rstrip(","), headers["kwargsrepr"].removeprefix("{}")]
        call = f"{headers['task']}({abbreviate(', '.join(filter(None, arguments)), _VALUE_CHARS)})"
        retry = f", retry {headers['retries']}" if headers["retries"] else ""
        return f"<task {call}, id {headers['id'][:_ID_CHARS]}{retry}>"
    return None
