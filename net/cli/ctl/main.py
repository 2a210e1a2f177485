"""The entry points. Hardly anything is imported before an interrupt ends the program as it ends any other."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable

__all__ = ["etcdctl", "etcdutl"]


def etcdctl() -> None:
    """``tercetctl``: two command lines, one for each of etcd's APIs."""
    _prepare()
    if os.environ.get("ETCDCTL_API") == "2":
        from ..ctl_v2.run import run_api_2

        _end(lambda: run_api_2(sys.argv[1:], os.environ))
    from .definitions.etcdctl import ETCDCTL
    from .run import run_program

    _end(lambda: run_program(ETCDCTL, sys.argv[1:], os.environ))


def etcdutl() -> None:
    """``tercetutl``."""
    _prepare()
    from .definitions.etcdutl import ETCDUTL
    from .run import run_program

    _end(lambda: run_program(ETCDUTL, sys.argv[1:], os.environ))


def _prepare() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    gc.disable()  # until everything is imported: there is no garbage in that, and looking takes a tenth of it


def _end(run: Callable[[], int]) -> None:
    try:
        status = run()
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:  # it may have been closed from the start
                stream.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # nobody reads any more
        status = 1
    os._exit(status)  # taking the interpreter apart takes longer than many a command
