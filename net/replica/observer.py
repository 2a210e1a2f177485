"""Report applied entries: ``etcd_server_apply_duration_seconds`` and the log of administrative changes.

The observer only reads, so it cannot influence replicated state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tercet.core.auth.commands import AUTH_COMMANDS
from tercet.core.command import HEADER, ApplyResult, Command
from tercet.core.machine import Machine, command_of
from tercet.core.raft.types import Entry, EntryKind

from ..statemachine.admin.operations import OPERATIONS_MARK, operation_log_lines
from ..telemetry.admin_log import ADMIN_COMMANDS, AdminLog
from ..telemetry.metrics import Histogram, histogram_of
from ..world import World

#: The ``op`` label by command, spelled as in etcd where etcd has the operation.
_OPERATIONS: Final = {
    **{int(kind): kind.name.title().replace("_", "") for kind in Command},
    **{kind: name if name.startswith("Auth") else f"Auth{name}" for name, kind in AUTH_COMMANDS.items()},
    Command.MEMBER_ATTRIBUTES: "ClusterMemberAttrSet",
    Command.CLUSTER_VERSION: "ClusterVersionSet",
    Command.DOWNGRADE: "DowngradeInfoSet",
}
#: Cached for the hot path.
_CONF_CHANGE: Final = EntryKind.CONF_CHANGE
_AS_USER: Final = int(Command.AS_USER)
_PUT: Final = int(Command.PUT)
_MACHINE_WRITES: Final = int(Command.MACHINE_WRITES)


class ApplyObserver:
    """Observes the entries of one member. Those that take more than ``slow_seconds`` are slow."""

    def __init__(self, world: World, machine: Machine, slow_seconds: float) -> None:
        #: Called with each slow entry and its seconds.
        self.on_slow: list[Callable[[Entry, float], None]] = []
        self._slow_seconds = slow_seconds
        self._now = world.clock.monotonic
        self._probe = world.probe
        self._admin_log = AdminLog(world.probe, machine.alarms)
        self._durations: dict[tuple[int, bool], Histogram] = {}

    def on_applied(self, machine: Machine, entry: Entry, result: ApplyResult, started: float) -> None:
        """Record an entry that ``machine`` has just applied, beginning at the monotonic time ``started``."""
        data = command_of(entry) if entry.kind == _CONF_CHANGE else entry.data
        if not data:  # such as the no-op of a new leader
            return
        kind = data[0]
        success = result.error is None
        if kind == _AS_USER and len(data) > HEADER.size:
            kind = data[HEADER.size]  # report the command that it wraps
        durations = self._durations.get((kind, success)) or self._add_histogram(kind, success)
        seconds = self._now() - started
        durations.observe(seconds)
        if seconds > self._slow_seconds:
            self._report_slow(entry, seconds)
        if success and kind in ADMIN_COMMANDS:
            self._admin_log.record(entry.index, data, machine.alarms)
        # The search for ``OPERATIONS_MARK`` avoids decoding the entries that have nothing to log.
        elif success and data[0] == _MACHINE_WRITES and OPERATIONS_MARK in data:
            self._log_machine_operations(entry.index, payload=data[HEADER.size :])

    def _log_machine_operations(self, index: int, payload: bytes) -> None:
        for message, fields in operation_log_lines(payload):
            self._probe.log("info", message, **fields, index=index)

    def on_puts(self, count: int, seconds: float, last: Entry) -> None:
        """Record ``count`` successful puts that took ``seconds`` together. A warning names ``last``."""
        durations = self._durations.get((_PUT, True)) or self._add_histogram(_PUT, True)
        durations.observe(seconds / count, count)
        if seconds > self._slow_seconds:
            self._report_slow(last, seconds)

    def _report_slow(self, entry: Entry, seconds: float) -> None:
        for listener in self.on_slow:
            listener(entry, seconds)

    def _add_histogram(self, kind: int, success: bool) -> Histogram:
        """Create and cache the histogram of the durations of one command with one outcome."""
        histogram = histogram_of(
            self._probe,
            "etcd_server_apply_duration_seconds",
            op=_OPERATIONS.get(kind, "unknown"),
            success=str(success).lower(),
            version="v2" if kind in (Command.V2_WRITE, Command.V2_EXPIRE) else "v3",
        )
        self._durations[kind, success] = histogram
        return histogram
