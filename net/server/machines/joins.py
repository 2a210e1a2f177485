"""Check the leases with which job workers join, before the leader evaluates their calls.

This runs on the event loop, so it decodes only the lease, and counts its work. It refuses a join whose lease
it cannot decode: no join runs without the check.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from tercet.core.lease.lessor import Lessor
from tercet.core.lease.workers import Groups, Join, guard_key
from tercet.core.rpc_errors import Status

from ...statemachine.calls.requests import Request
from ...statemachine.classes.definition import Definition
from ...statemachine.errors import LEASE_NOT_USABLE, Failure
from ...statemachine.evaluator.batch import Joins

#: An entry takes no further request once this many joins, or characters of their arguments, were decoded.
_JOINS_PER_ENTRY: Final = 1024
_CHARACTERS_PER_ENTRY: Final = 256 << 10


class _ByName(msgspec.Struct):
    """The first parameter of ``join`` in ``jobs.methods``. Decoding skips the other arguments."""

    worker: int


class _ByPosition(_ByName, array_like=True):
    pass


class JoinChecker:
    """Checks the joins of one entry."""

    def __init__(self, definitions: Mapping[str, Definition]) -> None:
        self._definitions = definitions
        self._allowed: dict[int, Join] = {}  # by lease
        self._count = 0
        self._characters = 0

    @property
    def is_full(self) -> bool:
        """Whether further requests must wait for the next entry."""
        return self._count >= _JOINS_PER_ENTRY or self._characters >= _CHARACTERS_PER_ENTRY

    def decode(self, request: Request) -> Joins:
        """Return the joins in a request whose state machines are all served. Invalid ones are failures."""
        joins: Joins = {}
        for group_index, calls in enumerate(request.groups):
            field, _, name = calls.method.partition(".")
            if name != "join" or field not in self._definitions[calls.machine].job_tables:
                continue
            key = guard_key(calls.machine, field)
            for position, arguments in enumerate(calls.arguments):
                joins[group_index, position] = _decode_join(arguments, key)
                self._characters += len(arguments)
        self._count += len(joins)
        return joins

    def check(self, joins: Joins, lessor: Lessor, groups: Groups) -> None:
        """Replace each join whose lease is not usable with a failure."""
        for call, join in joins.items():
            if isinstance(join, Failure):
                continue
            # The rows do not show a worker that joins another table with this lease in the same entry.
            if not join.is_allowed(lessor, groups) or self._allowed.setdefault(join.lease, join) != join:
                joins[call] = LEASE_NOT_USABLE


def _decode_join(arguments: str, key: bytes) -> Join | Failure:
    form = _ByName if arguments.lstrip().startswith("{") else _ByPosition
    try:
        return Join(msgspec.json.decode(arguments or "[]", type=form).worker, key)
    except (msgspec.DecodeError, RecursionError) as problem:
        text = f"a join needs JSON arguments, of which the first (worker) is the ID of a lease: {problem}"
        return Failure(Status.INVALID_ARGUMENT, text)
