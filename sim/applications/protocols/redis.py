"""Decode RESP2 and RESP3, the protocols of Redis. A MULTI block with its EXEC is one exchange.

Source: "Redis serialization protocol specification". Celery's messages follow its "Message Protocol".
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha1
from itertools import pairwise
from typing import Any, Final, NamedTuple

from ...protocols.exchange import Exchange, abbreviate, describe_bytes, join_some, shorten_uuids
from ...protocols.patterns import form_of, is_falsy, periods_among_numbers, times_in, without_ids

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
_LINE_END: Final = b"\r\n"
#: Celery separates the name of a queue from its priority with these two bytes.
_PRIORITY_SEPARATOR: Final = b"\x06\x16"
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
        if _breaks_order_of_replies(command.value):
            return
        reply = replies.next_for(command.value)
        yield from replies.take_publications()
        if name == b"MULTI" or block:
            block.append(command)
            if name in (b"EXEC", b"DISCARD"):
                yield _exchange(block, reply)
                block = []
        else:
            yield _exchange([command], reply)
    replies.read_final_publications()
    yield from replies.take_publications()


def _breaks_order_of_replies(command: list[bytes]) -> bool:
    """Return whether, after this command, the server no longer sends exactly one reply for each command."""
    if command[0].upper() == b"MONITOR":
        return True
    return [word.upper() for word in command[:2]] == [b"CLIENT", b"REPLY"]


def _values(stream: bytes) -> Iterator[_Value]:
    """Yield the complete values of a stream."""
    start = 0
    with suppress(EOFError):
        while True:
            value, end = _parse(stream, start)
            yield _Value(value, start, end)
            start = end


def _parse(stream: bytes, start: int) -> tuple[Any, int]:
    """Return the value at ``start``, and the position after it. A map becomes a flat list.

    The first byte is the type: ``_`` null, ``+,(#`` a value on one line, ``-`` an error, ``:`` an integer,
    ``$=!`` a string or an error with a length, ``*~>`` a list, and ``%|`` a map.

    Raises:
        EOFError: The stream ends within the value.
        ValueError: The bytes are not RESP.
    """
    line_end = stream.find(_LINE_END, start)
    if line_end < 0:
        raise EOFError
    kind = stream[start : start + 1]
    line = stream[start + 1 : line_end]
    after_line = line_end + len(_LINE_END)
    is_resp2_null = kind in b"$*" and line == b"-1"
    if kind == b"_" or is_resp2_null:
        return None, after_line
    if kind in b"+,(#":
        return line, after_line
    if kind == b"-":
        return _Error(line), after_line
    number = int(line)
    if kind == b":":
        return number, after_line
    if kind in b"$=!" and number >= 0:
        return _parse_string(stream, after_line, kind, length=number)
    if kind in b"*~>%|" and number >= 0:
        return _parse_aggregate(stream, after_line, kind, count=number)
    raise ValueError(f"no value begins at byte {start}")


def _parse_string(stream: bytes, start: int, kind: bytes, length: int) -> tuple[bytes | _Error, int]:
    """Return the string or, for the type ``!``, the error whose bytes begin at ``start``, and its end."""
    end = start + length + len(_LINE_END)
    if end > len(stream):
        raise EOFError
    content = stream[start : start + length]
    value = _Error(content) if kind == b"!" else content
    return value, end


def _parse_aggregate(stream: bytes, start: int, kind: bytes, count: int) -> tuple[Any, int]:
    """Return the list of ``count`` items, or the map of as many pairs, at ``start``, and its end."""
    is_map = kind in b"%|"
    items = _Push() if kind == b">" else []
    end = start
    for _ in range(2 * count if is_map else count):
        item, end = _parse(stream, end)
        items.append(item)
    if kind == b"|":  # these are only attributes, so return the value that follows them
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

    def read_final_publications(self) -> None:
        """Collect the publications that follow the reply to the last command."""
        self.next_for([b""])  # no confirmation matches this empty command

    def next_for(self, command: list[bytes]) -> _Value | None:
        """Return the reply to a command, or None if the stream ends. Collect the publications before it.

        A command such as SUBSCRIBE gets a confirmation for each channel. The first one counts as its reply,
        and the others are skipped.
        """
        name = command[0].lower()
        if _SUBSCRIPTION.fullmatch(name):
            self._has_subscribed = True
        for reply in self._values:
            items = reply.value
            # Confirmations and publications are lists that begin with their kind, such as "subscribe".
            begins_with_word = isinstance(items, list) and items and isinstance(items[0], bytes)
            if not begins_with_word:
                return reply
            kind = items[0]
            is_push = isinstance(items, _Push)
            if self._has_subscribed and _SUBSCRIPTION.fullmatch(kind):
                channel = items[1]
                remaining_subscriptions = items[2]
                self._is_subscribed = remaining_subscriptions > 0
                # A command without channels, such as a plain UNSUBSCRIBE, takes any confirmation.
                is_for_first_channel = len(command) == 1 or command[1] == channel
                if kind == name and is_for_first_channel:
                    return reply._replace(value=b"OK")
            elif kind in _PUBLICATIONS and (self._is_subscribed or is_push):
                self._publications.append(_publication_exchange(reply))
            elif not is_push:
                return reply
        return None


def _publication_exchange(publication: _Value) -> Exchange:
    """Return the exchange, without a request, for a message that a subscriber receives."""
    channel, message = publication.value[-2:]
    return Exchange(
        call=f"message on {_describe(channel)}",
        request=None,
        response=(publication.start, publication.end),
        outcome=_describe(message),
        is_routine=_is_routine([b"PUBLISH", channel]),
    )


def _exchange(commands: list[_Value], reply: _Value | None) -> Exchange:
    """Return the exchange of one command, or of a whole MULTI block with the reply to its last command."""
    sent = [command.value for command in commands]
    executed = _executed_commands(sent)
    exchange = Exchange(
        call=abbreviate("; ".join(map(_describe_command, _commands_to_show(sent))), _CALL_CHARS),
        request=(commands[0].start, commands[-1].end),
        is_write=any(not _READ.fullmatch(command[0].upper()) for command in executed),
        has_unknown_effect=any(map(_is_writing_script, executed)),
        is_routine=all(map(_is_routine, executed)),
        can_wait=_BLOCKING.fullmatch(sent[0][0].upper()) is not None,
    )
    _add_pattern(exchange, executed)
    if reply is None:
        return exchange
    exchange.response = (reply.start, reply.end)
    _add_result(exchange, sent, reply.value)
    _excuse_expected_error(exchange, sent[0], reply.value)
    if not exchange.has_failed:
        _note_deliveries(exchange, executed)
    return exchange


def _executed_commands(sent: list[list[bytes]]) -> list[list[bytes]]:
    """Return a single command, or those between MULTI and EXEC. After DISCARD, there are none."""
    if sent[-1][0].upper() == b"DISCARD":
        return []
    return sent[1:-1] if len(sent) > 1 else sent


def _commands_to_show(sent: list[list[bytes]]) -> list[list[bytes]]:
    """Leave out the routine commands, unless there are no others."""
    return [command for command in sent if not _is_routine(command)] or sent


def _add_result(exchange: Exchange, sent: list[list[bytes]], reply: Any) -> None:
    """Fill in the outcome of one command, or of a MULTI block, whose reply lists its commands' results."""
    is_block = len(sent) > 1
    executed = _executed_commands(sent)
    results = reply if is_block and isinstance(reply, list) else [reply]
    has_result_for_each = len(results) == len(executed)
    exchange.has_failed = any(isinstance(result, _Error) for result in results)
    exchange.is_empty = has_result_for_each and all(map(_is_empty, executed, results))
    exchange.outcome = abbreviate(_describe(reply), _OUTCOME_CHARS)
    if exchange.has_failed:
        return
    if not is_block:
        [command] = sent
        if _SCRIPT.fullmatch(command[0].upper()):  # only its result shows what a script has done
            exchange.is_negative = is_falsy(reply)
            exchange.result_form = form_of(reply)
    elif reply is None:
        exchange.has_failed = True
        exchange.outcome = "not executed, because a watched key has changed"
    elif has_result_for_each:
        # Leave out the results of the commands that the line omits.
        shown = _commands_to_show(sent)
        kept = [result for command, result in zip(executed, results, strict=True) if command in shown]
        exchange.outcome = abbreviate(_describe(kept), _OUTCOME_CHARS)


def _excuse_expected_error(exchange: Exchange, first_command: list[bytes], reply: Any) -> None:
    """Do not count an error as a failure if drivers expect it and handle it themselves."""
    if isinstance(reply, _Error) and reply.message.startswith(b"NOSCRIPT"):
        exchange.has_failed = False  # the driver loads the script, and repeats the command
        exchange.is_routine = True
        exchange.pattern = ""
    if exchange.is_routine and first_command[0].upper() == b"CLIENT":
        exchange.has_failed = False  # drivers try subcommands that older servers lack


def _add_pattern(exchange: Exchange, commands: list[list[bytes]]) -> None:
    """Fill in the pattern, the subject, the timestamps and the periods of a command or a MULTI block."""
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
    """Yield the seconds after which a command lets its key expire, such as 30 for "SET a 1 PX 30000"."""
    name = command[0].upper()
    # Each candidate is a word that may be a period, with its unit in seconds.
    candidates: list[tuple[bytes, float]] = []
    if name in _EXPIRY_COMMANDS:  # as in "EXPIRE key 30"
        candidates.append((_word_at(command, 2), _EXPIRY_COMMANDS[name]))
    elif name in (b"SET", b"GETEX"):
        for option, next_word in pairwise(command[2:]):
            if option.upper() in _EXPIRY_OPTIONS:
                candidates.append((next_word, _EXPIRY_OPTIONS[option.upper()]))
    for word, unit_seconds in candidates:
        if word.isdigit() and len(word) <= _NUMBER_BYTES_MAX:
            yield int(word) * unit_seconds


def _word_at(command: list[bytes], index: int) -> bytes:
    """Return a word of a command, or b"" if the command is shorter."""
    return b"".join(command[index : index + 1])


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
    """Note the messages that a Celery worker reserves (HSET) or acknowledges (HDEL) in ``unacked``."""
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
        # The script is followed by the number of its keys, and then by the keys.
        has_keys = command[2:3] != [b"0"]
        return _word_at(command, 3) if has_keys else b""
    return _word_at(command, 1)


def _describe_command(command: list[bytes]) -> str:
    name = command[0].upper()
    if name in (b"AUTH", b"HELLO"):  # they can contain a password
        return name.decode()
    if name.startswith(b"EVALSHA") and len(command) > 1:
        command = [name, command[1][:_ID_CHARS], *command[2:]]
    if _BLOCKING.fullmatch(name):  # Celery polls a list for each priority of each queue
        command = [word for word in command if _PRIORITY_SEPARATOR not in word]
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
    value = shorten_uuids(value.decode("latin-1")).encode("latin-1")  # Latin-1 preserves all other bytes
    text = describe_bytes(value.replace(_PRIORITY_SEPARATOR, b":"), _VALUE_CHARS)
    # Spaces separate the words of a command, so quote a text whose extent would be unclear.
    has_brackets = text.startswith(("{", "[", "<"))
    needs_quotes = not text or (" " in text and not has_brackets)
    return f"'{text}'" if needs_quotes else text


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
        return _describe_celery_task(message["headers"])
    return None


def _describe_celery_task(headers: Any) -> str:
    """Return text such as "<task add(1, 2), id 0f3a91c2, retry 1>", given the headers of its message."""
    positional = headers["argsrepr"][1:-1].rstrip(",")  # without the parentheses of the tuple
    keywords = headers["kwargsrepr"].removeprefix("{}")
    arguments = ", ".join(filter(None, [positional, keywords]))
    call = f"{headers['task']}({abbreviate(arguments, _VALUE_CHARS)})"
    retry = f", retry {headers['retries']}" if headers["retries"] else ""
    return f"<task {call}, id {headers['id'][:_ID_CHARS]}{retry}>"
