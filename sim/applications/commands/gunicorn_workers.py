"""Run gunicorn without ``fork``.

Where the master would fork, it starts its own command again as a child that inherits the listening sockets.
That child loads the configuration, skips the master's loop, and takes the worker's branch of
``Arbiter.spawn_worker``. Signals, timeouts and the replacement of workers are gunicorn's own code.

``Arbiter`` is gunicorn's class for the master. A *heartbeat* is a timestamp that a worker updates regularly,
so that the master can detect when it hangs.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from ...engine.escape_guard import refuse
from ...host_os.kernel import Description, current_kernel, current_process
from ...world.host import Process
from .children import reporting_errors, start_child
from .command_line import find_target
from .main import current_commands

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_NOT_SIMULATED_NOTE: Final = "gunicorn's fork (its workers start afresh, without the master's memory)"
#: Both would need features that are not simulated, and neither changes how requests are served.
_FORCED_SETTINGS: Final = {"reuse_port": False, "control_socket_disable": True}


class _Inheritance(NamedTuple):
    """The values that a worker gets from its master."""

    master_pid: int
    age: int  # its number, from 1
    listeners: list[int]  # the descriptors of the listening sockets
    heartbeat: int  # a descriptor


class _InheritanceByWorker(dict[Process, _Inheritance]):
    """What each worker process of a run has got from its master."""


def _inheritance_of_caller() -> _Inheritance | None:
    """Return what the calling worker has got from its master, or None if the caller is the master."""
    return current_kernel().singleton(_InheritanceByWorker).get(current_process())


class _SharedTimestamp(Description):
    """The shared part of a heartbeat."""

    def __init__(self) -> None:
        super().__init__()
        self.seconds = time.time()  # like the modification time of a new file


class _Heartbeat:
    """Replaces ``WorkerTmp``, whose file would add a crash point to each round of a worker's loop.

    gunicorn keeps the heartbeat in the metadata of a temporary file, and each update would be one more point
    at which the simulator can crash the host. This class keeps it in memory that master and worker reach
    through a descriptor.
    """

    def __init__(self, _config: object) -> None:
        """Create a new timestamp in the master. In a worker, find the one that its master has created."""
        kernel = current_kernel()
        inherited = _inheritance_of_caller()
        if inherited is None:  # the caller is the master
            descriptor = kernel.add_descriptor(_SharedTimestamp())
        else:
            descriptor = inherited.heartbeat
        #: The descriptor through which master and worker share the timestamp; -1 once it is closed.
        self._descriptor = descriptor
        self._timestamp: Any = kernel.find(descriptor)
        #: The clock for the timestamp. It must be the one that the master reads to detect a hung worker: the
        #: monotonic clock since gunicorn 22, and the wall clock before.
        self._clock = time.monotonic if sys.modules["gunicorn"].version_info >= (22,) else time.time

    def notify(self) -> None:
        """Record that the worker is still responsive."""
        self._timestamp.seconds = self._clock()

    def last_update(self) -> float:
        return float(self._timestamp.seconds)

    def fileno(self) -> int:
        return self._descriptor

    def close(self) -> None:
        current_kernel().close(self._descriptor)
        self._descriptor = -1


def _start_worker(arbiter: Any) -> int:
    """Start a worker as a child command, and return its PID. This replaces the master's ``spawn_worker``."""
    # These steps are copied from what gunicorn does before it forks. The "age" is the worker's serial number.
    arbiter.worker_age += 1
    age = arbiter.worker_age
    worker = arbiter.worker_class(
        age, arbiter.pid, arbiter.LISTENERS, arbiter.app, arbiter.timeout / 2, arbiter.cfg, arbiter.log
    )
    arbiter.cfg.pre_fork(arbiter, worker)

    child = _start_child_instead_of_fork(arbiter, worker, age)

    # Register the worker, as gunicorn does after the fork.
    worker.pid = child.pid
    arbiter.WORKERS[child.pid] = worker
    return child.pid


def _start_child_instead_of_fork(arbiter: Any, worker: Any, age: int) -> Process:
    """Start the master's own command again, as a child that will become the worker with the number ``age``.

    Like a forked child, it gets the current environment, the listening sockets and the heartbeat.
    """
    master_command = current_commands().command_by_process[current_process()]
    target = find_target(master_command)
    worker_command = master_command._replace(environment=dict(os.environ))
    listeners = [listener.fileno() for listener in arbiter.LISTENERS]
    heartbeat = worker.tmp.fileno()  # ``tmp`` is a ``_Heartbeat``
    child = start_child(worker_command, target, name=f"worker-{age}", descriptors=[*listeners, heartbeat])
    # The child has not run yet. From this entry, it will learn that it is a worker and not a master.
    inheritance_by_worker = current_kernel().singleton(_InheritanceByWorker)
    inheritance_by_worker[child] = _Inheritance(arbiter.pid, age, listeners, heartbeat)
    return child


def _become_worker(module: Any, arbiter: Any, inherited: _Inheritance) -> None:
    """Turn the calling child into a gunicorn worker, and run that until it raises ``SystemExit``.

    The child puts its ``Arbiter`` into the state that the master's had before the fork. It then calls
    gunicorn's own ``spawn_worker`` with a fake ``os.fork``, which makes that method act as the forked child.

    Args:
        module: The child's copy of ``gunicorn.arbiter``.
        arbiter: The ``Arbiter`` that the child has created, because it runs the same command as the master.
        inherited: The values that a forked child would have found in its copy of the master's memory.
    """
    arbiter.pid = inherited.master_pid
    arbiter.worker_age = inherited.age - 1  # ``spawn_worker`` increments it
    # Given descriptors, this wraps the master's sockets instead of binding new ones.
    arbiter.LISTENERS = module.sock.create_sockets(arbiter.cfg, arbiter.log, inherited.listeners)
    _fail_test_on_worker_error(arbiter.worker_class)
    _make_fork_return_zero(module)
    arbiter.spawn_worker()


def _fail_test_on_worker_error(worker_class: Any) -> None:
    """Make an exception in a worker's loop fail the test. gunicorn would only log it."""
    run_worker_loop = worker_class.init_process

    def init_process(worker: Any) -> None:
        with reporting_errors():
            run_worker_loop(worker)

    worker_class.init_process = init_process


def _make_fork_return_zero(module: Any) -> None:
    """Make the calls of ``os.fork`` in ``module`` start nothing and return 0, as in a forked child."""
    # All processes share the real ``os`` module, so change a copy of it.
    module.os = SimpleNamespace(**vars(os))
    module.os.fork = lambda: 0


def _adapt_arbiter(module: Any) -> None:
    """Patch a command's copy of ``gunicorn.arbiter``, so that it starts workers without ``fork``.

    Master and workers all run the same command line, so each of them reaches ``Arbiter.run``.
    """
    real_setup = module.Arbiter.setup
    real_run = module.Arbiter.run

    def setup(arbiter: Any, app: Any) -> None:
        """Reject or turn off the settings that cannot be simulated, and then apply the configuration."""
        _reject_green_threads(app.cfg)
        _force_settings(app.cfg)
        real_setup(arbiter, app)

    def run(arbiter: Any) -> None:
        """Run as the master, or as a worker if a master has started this process."""
        inherited = _inheritance_of_caller()
        if inherited is None:
            current_kernel().untested_assumptions.add(_NOT_SIMULATED_NOTE)  # for the test's summary
            module.Arbiter.spawn_worker = _start_worker
            real_run(arbiter)
        else:
            _become_worker(module, arbiter, inherited)

    module.Arbiter.setup = setup
    module.Arbiter.run = run


def _reject_green_threads(config: Any) -> None:
    """Fail the run if gunicorn's configuration selects workers that use gevent or eventlet."""
    worker_class = str(config.settings["worker_class"].get())
    if "gevent" in worker_class.lower() or "eventlet" in worker_class.lower():
        refuse(f"gunicorn -k {worker_class}", "green threads are not simulated; use -k gthread --threads 8")


def _force_settings(config: Any) -> None:
    """Turn off the features in gunicorn's configuration that are not simulated."""
    supported_names = _FORCED_SETTINGS.keys() & config.settings.keys()  # older versions lack some
    for name in supported_names:
        config.set(name, _FORCED_SETTINGS[name])


def _adapt_heartbeat(module: Any) -> None:
    """Patch a command's copy of ``gunicorn.workers.workertmp`` to keep heartbeats in memory."""
    module.WorkerTmp = _Heartbeat


#: By the name of a module, the function that changes a command's copy of it.
ADAPTERS: Final[dict[str, Callable[[Any], None]]] = {
    "gunicorn.arbiter": _adapt_arbiter,
    "gunicorn.workers.workertmp": _adapt_heartbeat,
}
