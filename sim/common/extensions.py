"""The only way in which the simulator reaches ``sim.applications``.

``sim/README.md`` lists the interfaces.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import Final, Literal, TypeVar, cast

T = TypeVar("T")
_PACKAGE: Final = "tercet.sim.applications"


class ServerError(RuntimeError):
    """A real server is not installed, cannot be started, or has exited.

    Tercet looks for ``redis-server`` and ``postgres`` on ``PATH``, and for the latter also in
    ``/usr/lib/postgresql/*/bin``. ``initdb`` must be next to it. conda-forge's builds work too. Only x86-64
    is tested.

    PostgreSQL runs with UTF-8 and UTC, and without autovacuum, JIT and ``fsync``. Redis takes no periodic
    snapshots. While it is idle, an expiry notification can be late. A server that computes for 60 s of real
    time raises ``ProgramHung`` instead of this error.

    Under root, the servers run as the user ``nobody``, which needs read access to their programs. They listen
    only on Unix sockets, and end with the run, even if the test is killed. Of Redis, only the keys and
    functions outlast the set-up.

    A paused server does not respond until its host resumes. After a kill, a statement that was already
    waiting can still take effect. PostgreSQL's ``tcp_keepalives_...`` and ``tcp_user_timeout``, libpq's
    equivalents, and Redis's ``tcp-keepalive`` apply as on Linux.

    The C library libpq uses the simulated network only in a test with a PostgreSQL server, and only if it is
    not linked statically. It reads its files, such as ``~/.pgpass``, from the real disk.

    The seed determines the servers' process IDs, their random values, and the order of the sessions that one
    ``COMMIT`` wakes. A few values still vary, such as Redis's memory statistics. A replay that passes is
    therefore tried up to 3 times.
    """


def load_extension(name: Literal["stand_ins", "programs", "decoders", "runner"], default: T) -> T:
    """Return the ``EXTENSION`` of a module of that package, or ``default`` if the package has been deleted.

    Call this at the top level of a module. Extensions save real functions, which a test or a run replaces.
    """
    spec = find_spec(_PACKAGE)
    if spec is None or spec.origin is None:  # a leftover directory with bytecode has no origin
        return default
    return cast("T", import_module(f"{_PACKAGE}.{name}").EXTENSION)
