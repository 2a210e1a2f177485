"""``fork`` is not simulated. This module has the options with which common programs avoid it."""

from __future__ import annotations

import sys
from traceback import walk_stack
from typing import Final, NoReturn

from ...engine.escape_guard import refuse
from ...engine.origins import is_internal
from ...host_os.kernel import current_kernel

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: billiard's pool creates real semaphores before it forks.
FORKING_CALLS: Final = ("os.fork", "os.forkpty", "billiard.pool.Pool.__init__")
_DEFAULT_HINT: Final = (
    "keep the program in the foreground, without an option such as --daemon, and let it use threads,"
    " subprocess or multiprocessing; the last of these works only in a command"
)
_USE_ANOTHER_SERVER: Final = "serve the application with a command of gunicorn or uvicorn"
_RUN_GUNICORN_AS_COMMAND: Final = (
    "run gunicorn as a command, such as 'gunicorn app:app', whose workers start without it"
)
#: By the name of a module, a package or a program. The most specific name applies.
HINTS: Final = {
    "celery": "start Celery's worker with -P threads or -P solo, and run celery beat separately, without -B",
    "celery.apps.multi": "start celery worker -P threads instead of celery multi",
    "celery.platforms": "remove --detach",
    "daemon": "remove the option that starts a daemon, such as --daemon",
    "django_q": "set 'sync': True in Q_CLUSTER",
    "granian": _USE_ANOTHER_SERVER,
    "gunicorn": "remove --dirty-app, and do not send SIGUSR2 to gunicorn",
    "gunicorn.util": "remove --daemon",
    "huey": "start huey's consumer with -k thread",
    "hypercorn": "start hypercorn with --workers 0",
    "rq": "start RQ's worker with -w rq.worker.SimpleWorker",
    "sanic": "start Sanic with --single-process",
    "socketserver": "use ThreadingMixIn instead of ForkingMixIn, or threaded=True instead of processes",
    "supervisor": "start each program of supervisord's configuration as a command of its own",
    "tornado": "start Tornado's server with one process, as with server.start(1)",
    "twisted": "start twistd with --nodaemon",
    "uwsgi": _USE_ANOTHER_SERVER,
}
#: These call ``fork`` themselves only as a server or a daemon, but are also on the stack of a request.
_SERVER_PACKAGES: Final = ("gunicorn", "socketserver", "tornado", "twisted", "sanic", "hypercorn", "granian")


def hint_for_caller() -> str | None:
    """Return advice on how the program that is trying to fork can avoid that, or None if there is none.

    The advice is that for the innermost module on the call stack that has an entry in ``HINTS``.
    """
    for depth, module in enumerate(_calling_modules()):
        is_direct_caller = depth == 0
        # A web server is also on the stack when a request handler forks. Advice about the options of the
        # server would then be misleading.
        if not is_direct_caller and module.startswith(_SERVER_PACKAGES):
            continue
        # The hints for gunicorn assume the changes that only a command's copy of it has.
        if module.startswith("gunicorn") and not current_kernel().state().runs_command:
            return _RUN_GUNICORN_AS_COMMAND
        hint = _hint_for_module(module)
        if hint is not None:
            return hint
    return None


def _calling_modules() -> list[str]:
    """Return the module of each calling frame, innermost first. Omit those that only pass a call on."""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe())]
    return [name for name in modules if not is_internal(name) and not name.startswith("multiprocessing.")]


def _hint_for_module(name: str) -> str | None:
    """Return the hint for a module, or else for the nearest package that contains it."""
    while name:
        if name in HINTS:
            return HINTS[name]
        name, _, _ = name.rpartition(".")
    return None


def reject_fork(call: str, /, *_: object, **__: object) -> NoReturn:
    """Stand in for ``os.fork`` or another function that forks, named ``call``: fail the run with advice."""
    refuse(call, f"fork is not simulated; {hint_for_caller() or _DEFAULT_HINT}")
