"""Find the objects in the requests of programs: tables, keys, paths, IDs and locks.

Requests are recognized by their words, not parsed. A mistake changes only which lines a story prefers. This
happens after a failed run, so the decoders, which a search uses too, have no code for it.
"""

from __future__ import annotations

import re
from typing import Final

from ..common.objects import ObjectId
from ..protocols import Protocol
from ..protocols.exchange import shorten_uuids
from ..recording.timeline import LockState, LockUse
from ..story.request_fates import Request

_VALUES_MAX: Final = 6  # of one request
#: A name before a parenthesis is a function, except after INTO.
_TABLE: Final = re.compile(
    r'\b(?:INTO|(?:FROM|JOIN|(?<!FOR )(?<!DO )UPDATE)(?! [\w.]+\()) (?:"?\w+"?\.)?"?([a-z_]\w*)',
    re.IGNORECASE,
)
#: The name of a subquery, which is no table.
_SUBQUERY: Final = re.compile(r"(\w+) AS (?:MATERIALIZED )?\(", re.IGNORECASE)
#: The start of a hash, or what ``shorten_uuids`` keeps.
_RANDOM_ID: Final = re.compile(r"(?<!\w)(?<!\d\.)(?=\d*[a-f])(?=[a-f]*\d)([0-9a-f]{8})[0-9a-f]*")
_KEY_COLUMN: Final = re.compile(
    r"\b(?:\w+_)?(?:id|key)\"?(?: ?= ?|: ?)(?:['\"]|(?=\d))([\w/:-]++)(?!\.)", re.I
)
_STRING: Final = re.compile(r"'([\w/:.@-]{1,24})'")
_SCRIPT: Final = re.compile(r"^EVALSHA \w+")
_SQL_PREPARATION: Final = re.compile(r"(CREATE|ALTER|DROP|COMMENT|LISTEN|SET)\b", re.IGNORECASE)
_REDIS_PREPARATION: Final = re.compile(r"(UN)?WATCH|[PS]?(UN)?SUBSCRIBE|XGROUP")
_NOTIFICATION: Final = re.compile(r"NOTIFY |SELECT pg_notify\(|PUBLISH$", re.IGNORECASE)
_ADVISORY_LOCK: Final = re.compile(
    r"\bpg_(?P<try>try_)?advisory_(?:xact_)?(?P<unlock>un)?lock\w*\((?P<key>.*?)\)", re.IGNORECASE
)
_SET_IF_ABSENT: Final = re.compile(r"SETNX (\S+)|SET (\S+) .* NX\b", re.IGNORECASE)


def tables_in(sql: str) -> tuple[ObjectId, ...]:
    """Return the tables that a statement names."""
    subqueries = _SUBQUERY.findall(sql)
    return tuple(
        dict.fromkeys(ObjectId.table(name) for name in _TABLE.findall(sql) if name not in subqueries)
    )


def values_in(python_text: str) -> tuple[ObjectId, ...]:
    """Return the IDs and the short strings in the ``repr`` of a program's values."""
    texts = [*_RANDOM_ID.findall(shorten_uuids(python_text)), *_STRING.findall(python_text)]
    return tuple(map(ObjectId.value, dict.fromkeys(texts)))[:_VALUES_MAX]


def objects_of(request: Request) -> tuple[ObjectId, ...]:
    """Return the tables, the key or the path of a request, its transaction, and the IDs that it mentions."""
    exchange = request.exchange
    objects: list[ObjectId] = []
    if request.connection.protocol is Protocol.SQL:
        objects += tables_in(exchange.pattern)
    elif exchange.subject and request.connection.protocol is Protocol.REDIS:
        objects.append(ObjectId.redis_key(exchange.subject))
    elif exchange.subject:
        objects.append(ObjectId.path(exchange.subject))
    use = lock_use_of(request)
    if use is not None:
        objects.append(use.lock)
    if request.transaction is not None and request.transaction.number:
        objects.append(ObjectId.transaction(request.transaction.number))
    # The hash of a Redis script would look like an ID, so remove it.
    text = shorten_uuids(f"{_SCRIPT.sub('', exchange.call)} {exchange.outcome}")
    keys = [key for key in _KEY_COLUMN.findall(text) if not _RANDOM_ID.fullmatch(key)]
    identifiers = dict.fromkeys([*_RANDOM_ID.findall(text), *keys])
    objects += [ObjectId.value(name) for name in identifiers][:_VALUES_MAX]
    return tuple(objects)


def is_incidental(request: Request) -> bool:
    """Return whether a request is a BEGIN, or about a savepoint, a schema or notifications."""
    exchange = request.exchange
    if exchange.request is None or _NOTIFICATION.match(exchange.pattern):
        return True
    if request.connection.protocol is Protocol.SQL:
        is_undo = exchange.pattern.upper().startswith("ROLLBACK TO")
        return (exchange.is_control and not is_undo) or _SQL_PREPARATION.match(exchange.pattern) is not None
    is_redis = request.connection.protocol is Protocol.REDIS
    return is_redis and _REDIS_PREPARATION.fullmatch(exchange.pattern) is not None


def lock_use_of(request: Request) -> LockUse | None:
    """Return what a request does with an advisory lock of PostgreSQL, or with a lock of ``SET NX``.

    Return None if the request concerns no such lock. It is also None without a response, unless the request
    is still waiting in PostgreSQL for the lock.
    """
    if request.connection.protocol is Protocol.SQL:
        return _advisory_lock_use(request)
    if request.connection.protocol is Protocol.REDIS:
        return _redis_lock_use(request)
    return None


def _advisory_lock_use(request: Request) -> LockUse | None:
    """Return what a PostgreSQL statement does with an advisory lock; see ``lock_use_of``."""
    exchange = request.exchange
    match = _ADVISORY_LOCK.search(exchange.call)
    if match is None:
        return None
    lock = ObjectId.lock(f"{match['key']} (advisory)", request.connection.server.host)
    if match["unlock"]:
        return None if request.responded is None else LockUse(lock, LockState.RELEASED)
    if request.responded is None:
        is_waiting = request.arrived is not None and request.connection.client.ending is None
        return LockUse(lock, LockState.AWAITED) if is_waiting else None
    # A function such as ``pg_try_advisory_lock`` returns false if another session has the lock.
    is_refused = exchange.has_failed or (bool(match["try"]) and exchange.is_negative)
    return LockUse(lock, LockState.REFUSED if is_refused else LockState.TAKEN)


def _redis_lock_use(request: Request) -> LockUse | None:
    """Return whether ``SETNX`` or ``SET NX`` has taken its key. None: another command, or no response."""
    exchange = request.exchange
    match = _SET_IF_ABSENT.match(exchange.call)
    if match is None or request.responded is None:
        return None
    key = match[1] or match[2]  # the pattern has one group for each of the two commands
    lock = ObjectId.lock(key, request.connection.server.host)
    # The command changes nothing if the key exists.
    is_refused = exchange.has_failed or exchange.is_empty
    return LockUse(lock, LockState.REFUSED if is_refused else LockState.TAKEN)
