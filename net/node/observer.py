"""Report applied entries: ``etcd_server_apply_duration_seconds`` and the log of administrative changes.

The observer only reads, so it cannot influence replicated state.
"""

from __future__ import annotations

from typing import Final

from tercet.core.auth.commands import AUTH_COMMANDS
from tercet.core.command import HEADER, ApplyResult, Command
from tercet.core.machine import Machine, command_of
from tercet.core.raft.types import Entry, EntryKind

from ..statemachine.operations import OPERATIONS_MARK, operation_log_lines
from ..telemetry.admin_log import ADMIN_COMMANDS, AdminLog
from ..telemetry.metrics import Histogram, histogram_of
from ..world import World

__all__ = ["ApplyObserver"]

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
    """Observes the entries of one member."""

    def __init__(self, world: World, machine: Machine) -> None:
        self._now = world.clock.monotonic
        self._probe = world.probe
        self._admin_log = AdminLog(world.probe, machine.alarms)
        self._durations: dict[tuple[int, bool], Histogram] = {}

    def on_applied(self, machine: Machine, entry: Entry, result: ApplyResult, started: float) -> None:
        """Record an entry that ``machine`` has just applied, beginning at the monotonic time ``started``."""
        data = command_of(entry) if entry.kind == _CONF_CHANGE else entry.data
        if not data:
            return
        kind, success = data[0], result.error is None
        if kind == _AS_USER and len(data) > HEADER.size:
            kind = data[HEADER.size]
        durations = self._durations.get((kind, success)) or self._add_histogram(kind, success)
        durations.observe(self._now() - started)
        if success and kind in ADMIN_COMMANDS:
            self._admin_log.record(entry.index, data, machine.alarms)
        elif success and data[0] == _MACHINE_WRITES and OPERATIONS_MARK in data:
            for message, fields in operation_log_lines(data[HEADER.size :]):
                self._probe.log("info", message, **fields, index=entry.index)

    def on_puts(self, count: int, seconds: float) -> None:
        """Record ``count`` successful puts that took ``seconds`` together."""
        durations = self._durations.get((_PUT, True)) or self._add_histogram(_PUT, True)
        durations.observe(seconds / count, count)

    def _add_histogram(self, kind: int, success: bool) -> Histogram:
        found = self._durations[kind, success] = histogram_of(
            self._probe,
            "etcd_server_apply_duration_seconds",
            op=_OPERATIONS.get(kind, "unknown"),
            success=str(success).lower(),
            version="v2" if kind in (Command.V2_WRITE, Command.V2_EXPIRE) else "v3",
        )
        return found
