"""The built-in methods of a job table ``F``, which have the names ``F.join`` and so on.

As ordinary commands and queries, they have sessions, batching, and permissions below ``machine/NAME/F.``.
The quota does not apply to them, because a full database must be able to drain.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple, TypeAlias

from tercet.core.errors import Rejected

from ..declare import Method, command, query
from .options import SLOTS_MAX, STEPS_MAX, check_integer, check_labels, check_name, storable_error
from .rows import WorkerRow
from .scheduler import Ending
from .table import JobTable, scheduler_of


class Report(NamedTuple):
    """The end of one attempt."""

    token: int
    ending: Ending
    error: str = ""


#: Workers call the first three. Operators call the others by name, with a key as JSON.
MethodName: TypeAlias = Literal["join", "report", "fetch", "retry", "delete"]
JobMethods: TypeAlias = dict[MethodName, Method[..., Any]]


def is_built_in(method: str) -> bool:
    """Return whether this is the name of a job table's method, and not of a user's."""
    return "." in method


def job_methods(machine: type[Any], field: str, key_type: Any, value_type: Any) -> JobMethods:
    """Return the methods for the ``field`` of a class, which is a ``JobTable[key_type, value_type]``."""

    def join(
        self: Any, worker: int, node: str, slots: int, labels: list[str], version: int, converted_at: int
    ) -> None:
        """Add the worker with this lease, or change its slots."""
        check_name("node", node)
        check_integer("slots", slots, 0, SLOTS_MAX)
        check_labels(labels)
        row = WorkerRow(node, slots, sorted({"", *labels}), version, converted_at)
        scheduler_of(getattr(self, field)).join(worker, row)

    def report(self: Any, worker: int, reports: list[Report], is_last: bool) -> None:
        """End attempts of a worker. After its last report, the worker is removed."""
        check_integer("the number of reports", len(reports), 0, STEPS_MAX)
        scheduler = scheduler_of(getattr(self, field))
        for token, ending, error in reports:
            scheduler.end_attempt(worker, token, ending, storable_error(error))
        if is_last:
            scheduler.leave(worker)

    def fetch(self: Any, worker: int, tokens: list[int]) -> Any:
        """Return the token, the number, the key and the value for those attempts that are running."""
        check_integer("the number of tokens", len(tokens), 0, SLOTS_MAX)
        rows = getattr(self, field)._rows
        if worker not in rows.workers:
            return []
        cancelled = set(rows.workers[worker].cancelled)
        attempts = []
        for token in tokens:
            attempt = rows.attempts.get((worker, token))
            if attempt is not None and token not in cancelled:
                key, _group = attempt
                attempts.append((token, rows.jobs[key].attempts, key, rows.values[key]))
        return attempts

    def retry(self: Any, key: Any) -> None:
        """Make a job that is not running ready now, with a new series of attempts."""
        _table_with(self, field, key).retry(key)

    def delete(self: Any, key: Any) -> None:
        """Delete a job, and cancel its task."""
        _table_with(self, field, key).discard(key)

    fetch.__annotations__["return"] = list[tuple[int, int, key_type, value_type]]
    retry.__annotations__["key"] = key_type
    delete.__annotations__["key"] = key_type
    methods: JobMethods = {
        "join": command(join),
        "report": command(report),
        "fetch": query(fetch),
        "retry": command(retry),
        "delete": command(delete),
    }
    for method in methods.values():
        method.name = f"{field}.{method.name}"
        method.function.__qualname__ = f"{machine.__name__}.{method.name}"
        method.machine = machine.machine_name
        method.owner = machine
    return methods


def _table_with(machine: Any, field: str, key: object) -> JobTable[Any, Any]:
    table: JobTable[Any, Any] = getattr(machine, field)
    if key not in table:
        raise Rejected(f"{machine.machine_name}.{field} has no job {key!r}")
    return table
