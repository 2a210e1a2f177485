"""The entry points. They restore the default SIGINT handler before any slow import."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable


def etcdctl() -> None:
    """Run ``tercetctl`` with the v3 or the v2 commands, depending on ``ETCDCTL_API``."""
    _prepare()
    if os.environ.get("ETCDCTL_API") == "2":
        from ..ctl_v2.definitions import ETCDCTL_V2
        from ..ctl_v2.run import run_v2

        _run_and_exit(lambda: run_v2(ETCDCTL_V2.called_as(sys.argv[0]), sys.argv[1:], os.environ))
    from .definitions.etcdctl import ETCDCTL
    from .run import run_program

    _run_and_exit(lambda: run_program(ETCDCTL.called_as(sys.argv[0]), sys.argv[1:], os.environ))


def etcdutl() -> None:
    """Run ``tercetutl``."""
    _prepare()
    from .definitions.etcdutl import ETCDUTL
    from .run import run_program

    _run_and_exit(lambda: run_program(ETCDUTL.called_as(sys.argv[0]), sys.argv[1:], os.environ))


def _prepare() -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    gc.disable()  # imports create no garbage, and collections add 10% to their time
    from ...common.masked_streams import mask_streams

    mask_streams(sys.argv[1:], os.environ)


def _run_and_exit(run: Callable[[], int]) -> None:
    """Call ``run``, flush the output, and end the process with the returned status. It never returns."""
    try:
        status = run()
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:  # it may have been closed at startup
                stream.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the reader has exited
        status = 1
    os._exit(status)  # interpreter shutdown takes longer than many commands
