"""The stand-ins for child processes, memory maps, SQLite and the drivers of PostgreSQL."""

from __future__ import annotations

from functools import partial
from typing import Final

from ..engine.escape_guard import refuse
from ..host_os.kernel import current_kernel
from ..host_os.stand_ins import ClassStandIn, ConditionalStandIn, FurtherStandIns, is_in_command
from . import memory_map
from .commands import fork_hints, gunicorn_workers, multiprocess, subprocesses
from .commands.main import Commands
from .servers import libpq
from .sqlite import connections

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_SHARED_MEMORY: Final = "multiprocessing.shared_memory.SharedMemory.__init__"
_STAND_INS: Final = {
    # A command's variables, for ``os.reload_environ`` and ``os.environ.clear``
    "os._create_environ": ConditionalStandIn(is_in_command, subprocesses.encoded_environment),
    "os._clearenv": ConditionalStandIn(
        is_in_command, lambda: current_kernel().state().changed_variables.clear()
    ),
    # Child processes
    "subprocess.Popen._execute_child": subprocesses.execute_child,
    "os.execv os.execve": subprocesses.execute,
    "os.system": subprocesses.system,
    **{name: partial(fork_hints.reject_fork, name) for name in fork_hints.FORKING_CALLS},
    _SHARED_MEMORY: lambda *_, **__: refuse(_SHARED_MEMORY, multiprocess.NO_SHARED_MEMORY),
    # Files
    "mmap.mmap": ClassStandIn(memory_map.MemoryMap),
    "sqlite3.Connection": ClassStandIn(connections.Connection),
    "sqlite3.Cursor": ClassStandIn(connections.Cursor),
    "sqlite3.connect": connections.connect,
    # The drivers that use libpq
    **{
        name: libpq.redirecting(name)
        for name in (
            "psycopg.connection.conninfo_attempts",
            "psycopg.connection_async.conninfo_attempts_async",
            "psycopg2._connect",
        )
    },
    "psycopg.connection.conninfo_to_dict": libpq.parse_conninfo,
    "psycopg.waiting.wait": libpq.in_python("wait_poll"),
    "psycopg.waiting.wait_connect": libpq.in_python("wait_connect_gen"),
    "psycopg.waiting._ready": libpq.in_python("_ready_poll"),
}

EXTENSION: Final = FurtherStandIns(
    table=_STAND_INS,
    adapters=multiprocess.ADAPTERS | gunicorn_workers.ADAPTERS,
    around_run=connections.simulated_subclasses,
    undo_patches=lambda kernel: kernel.singleton(Commands).close(),
)
