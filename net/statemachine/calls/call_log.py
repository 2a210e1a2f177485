"""The record of the calls that a member has run, for its log and its metrics."""

from __future__ import annotations

from collections.abc import Generator
from typing import Final, NamedTuple, TypeAlias

from tercet.core.rpc_errors import Status

from ...world import Interrupted, Probe
from ..classes.definition import Definition
from ..errors import Failure, unexpected_failure
from ..jobs.methods import is_built_in
from .transaction import Outcome, Transaction

#: Work for ``World.user_code``.
UserCodeJob: TypeAlias = Generator[Transaction, Outcome | Interrupted, None]

_METHOD_FAILED: Final = "a state machine method failed"


class _ErrorLine(NamedTuple):
    level: str
    message: str
    fields: dict[str, str]
    bug: BaseException | None


def unknown_method(definition: Definition, method: str) -> Failure:
    """Return the failure of a call whose method the class does not have."""
    field = method.partition(".")[0]
    if is_built_in(method) and field not in definition.job_tables:
        tables = ", ".join(definition.job_tables) or "none"
        return Failure(
            Status.NOT_FOUND, f"{definition.name} has no job table {field[:100]!r}; available: {tables}"
        )
    names = ", ".join(name for name in definition.methods if not is_built_in(name))
    text = f"{definition.name} has no command or query {method[:100]!r}; available: {names}"
    return Failure(Status.NOT_FOUND, text)


class CallLog:
    """Collects the metrics and failures of a job, which cannot use the probe from its thread."""

    def __init__(self) -> None:
        #: The arguments of each ``record_metrics``: state machine, method, calls, errors and seconds.
        self._call_metrics: list[tuple[str, str, int, int, float]] = []
        self._errors: list[_ErrorLine] = []
        #: Ordinary fields that have become large, as ``shop.orders``, with their sizes in bytes.
        self.large_fields: list[tuple[str, int]] = []
        self.disk_error: OSError | None = None  # of the call record (``crash_guard``)

    def record_metrics(self, machine: str, method: str, calls: int, errors: int, seconds: float) -> None:
        """Record calls of a method that exists."""
        self._call_metrics.append((machine, method, calls, errors, seconds))

    def record_error(
        self, message: str, call: str, error: str, *, level: str = "error", bug: BaseException | None = None
    ) -> None:
        """Record a line with a constant ``message`` about the method ``call``, such as ``counter.add``."""
        machine, _, method = call.partition(".")
        self._errors.append(
            _ErrorLine(level, message, {"machine": machine, "method": method, "error": error}, bug)
        )

    def record_bug(self, call: Transaction, outcome: Outcome) -> None:
        """Record the unexpected exception of a call, if its outcome describes one."""
        if outcome.trace:
            self.record_error(_METHOD_FAILED, call.name, outcome.trace, bug=call.bug)
        call.bug = None  # its traceback refers to the call, which would be a cycle

    def log_and_return_failure(self, call: Transaction, outcome: Outcome | Interrupted) -> Failure | None:
        """Return the failure of a call; None if it has succeeded.

        An interruption or a bug in the method is also recorded for the log, but a deliberate rejection is
        not.
        """
        if isinstance(outcome, Interrupted):
            self.record_error(_METHOD_FAILED, call.name, f"{outcome.reason}\n{outcome.stack}".rstrip())
            return unexpected_failure(f"{call.name} {outcome.reason}")
        self.record_bug(call, outcome)
        return outcome.failure

    def publish(self, probe: Probe) -> None:
        """Update the metrics and write the log lines."""
        for machine, method, calls, errors, seconds in self._call_metrics:
            probe.count("tercet_machine_calls_total", calls, machine=machine, method=method)
            probe.count("tercet_machine_call_seconds_total", seconds, machine=machine, method=method)
            if errors:
                probe.count("tercet_machine_call_errors_total", errors, machine=machine, method=method)
        for field, size in self.large_fields:
            text = "a large field is rewritten whole by each change: declare it as a tercet.Table"
            probe.log("warn", text, field=field, bytes=size)
        if self.disk_error is not None:
            text = "cannot record the running calls, so one may stop this member repeatedly: check the disk"
            probe.log("warn", text, error=str(self.disk_error))
        for line in self._errors:
            probe.log(line.level, line.message, **line.fields, exc_info=line.bug)
        self._errors.clear()  # an idle member keeps its last job's log, but must not keep the exceptions
