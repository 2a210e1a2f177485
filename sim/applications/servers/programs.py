"""The kinds of server: where their programs are, and how they start and stop."""

from __future__ import annotations

import os
import re
import shutil
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tercet.core.suggest import unknown_name_message
from tercet.sim.common.extensions import ServerError

_POSTGRESQL_SETTINGS: Final = """
listen_addresses = ''
fsync = off
full_page_writes = off
wal_init_zero = off
min_wal_size = 2MB
shared_buffers = 16MB
dynamic_shared_memory_type = mmap
autovacuum = off
jit = off
max_logical_replication_workers = 0
bgwriter_delay = 10s
wal_writer_delay = 10s
checkpoint_timeout = 1d
log_min_messages = fatal
"""
#: From this version, PostgreSQL starts processes for asynchronous I/O by default.
_POSTGRESQL_WITH_IO_WORKERS: Final = 18


class ServerKind:
    """A kind of server. In its methods, ``directory`` is the data directory as the server sees it."""

    title: str  # for people
    port: int  # on the simulated network
    socket_name: str  # of its real Unix socket, in the data directory
    #: It wakes several times per second even if it has nothing to do.
    has_periodic_timer = False
    #: One of these two makes it save its data and exit.
    shutdown_signal: int | None = None
    shutdown_request = b""

    def find_program(self) -> Path:
        """Return the server's program. Raise ``ServerError``, which names the package, if it is missing."""
        raise NotImplementedError

    def initialization_command(self, directory: str) -> list[str]:
        """Return the command that fills an empty data directory, or no words if it needs none."""
        return []

    def configure(self, data: Path) -> None:
        """Change the settings in a new data directory."""

    def start_command(self, directory: str) -> list[str]:
        """Return the command that starts the server."""
        raise NotImplementedError

    def is_ready(self, data: Path) -> bool:
        """Return whether an idle server has finished starting."""
        return True


class _PostgreSQL(ServerKind):
    title = "PostgreSQL"
    port = 5432
    socket_name = ".s.PGSQL.5432"
    shutdown_signal = signal.SIGINT

    def find_program(self) -> Path:
        on_path = shutil.which("postgres")
        if on_path:
            return Path(on_path).resolve()
        installed = list(Path("/usr/lib/postgresql").glob("*/bin/postgres"))  # by Debian's packages
        if installed:
            # Debian installs each major version in its own directory, outside PATH. Use the newest.
            return max(installed, key=_version_in_path)
        raise _not_installed_error("the program postgres", debian="postgresql", conda="postgresql")

    def initialization_command(self, directory: str) -> list[str]:
        options = (
            "--no-sync --auth=trust --username=postgres --encoding=UTF8 --locale=C.UTF-8 --wal-segsize=1"
        )
        return [str(self.find_program().with_name("initdb")), *options.split(), directory]

    def configure(self, data: Path) -> None:
        """Append the settings that turn off syncing and most background work."""
        with (data / "postgresql.conf").open("a", encoding="utf-8") as settings:
            settings.write(_POSTGRESQL_SETTINGS)
            version = float((data / "PG_VERSION").read_text(encoding="utf-8"))
            if version >= _POSTGRESQL_WITH_IO_WORKERS:
                # Do without the processes for asynchronous I/O. Older versions would reject this setting.
                settings.write("io_method = sync\n")

    def start_command(self, directory: str) -> list[str]:
        # -D is the data directory, and -k that of the Unix socket.
        return [str(self.find_program()), "-D", directory, "-k", directory]

    def is_ready(self, data: Path) -> bool:
        # PostgreSQL writes its status, such as "starting" or "ready", to this file.
        return "ready" in (data / "postmaster.pid").read_text(encoding="utf-8").split()


def _version_in_path(path: Path) -> list[int]:
    """Return the numbers in a path, such as [16] for "/usr/lib/postgresql/16/bin/postgres"."""
    return [int(number) for number in re.findall(r"\d+", str(path))]


class _Redis(ServerKind):
    title = "Redis"
    port = 6379
    socket_name = "redis.sock"
    has_periodic_timer = True
    shutdown_request = b"SHUTDOWN SAVE\r\n"

    def find_program(self) -> Path:
        on_path = shutil.which("redis-server")
        if on_path:
            # Do not resolve the link. Redis has several tools in one file, and selects one by its name.
            return Path(on_path).absolute()
        raise _not_installed_error("the program redis-server", debian="redis-server", conda="redis-server")

    def start_command(self, directory: str) -> list[str]:
        # ``--port 0`` turns off TCP, and ``--save ""`` the periodic snapshots.
        options = f"--port 0 --dir {directory} --jemalloc-bg-thread no --loglevel warning"
        address = f"{directory}/{self.socket_name}"
        return [str(self.find_program()), *options.split(), "--save", "", "--unixsocket", address]


KINDS: Final[Mapping[str, ServerKind]] = {"postgresql": _PostgreSQL(), "redis": _Redis()}


def find_compiler() -> str:
    """Return the C compiler. Raise ``ServerError``, which names the package, if there is none."""
    for name in (os.environ.get("CC", "cc"), "cc", "gcc", "clang"):
        on_path = shutil.which(name)
        if on_path:
            return on_path
    raise _not_installed_error(
        "a C compiler, for the library that gives it the simulated clock", debian="gcc", conda="c-compiler"
    )


def require_valid_servers(servers: Mapping[str, str]) -> None:
    """Raise ``ValueError`` unless ``servers`` maps host names to keys of ``KINDS``."""
    if not isinstance(servers, Mapping):
        raise ValueError(f'servers must map hosts to kinds, as in {{"db": "postgresql"}}, got {servers!r}')
    for name, kind in servers.items():
        if not isinstance(name, str) or not re.fullmatch(r"\w[\w.-]*", name):
            raise ValueError(f"the name of a server must be a host name, got {name!r}")
        if kind not in KINDS:
            raise ValueError(unknown_name_message("server", kind, KINDS))


def _not_installed_error(what: str, debian: str, conda: str) -> ServerError:
    """Return the error for a missing program. ``debian`` and ``conda`` name the packages that have it."""
    return ServerError(
        f"a simulated server needs {what}, which is not on PATH. Install Debian's package {debian}, or"
        f" conda-forge's package {conda}"
    )
