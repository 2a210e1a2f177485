"""Run tercetctl and tercetutl in forks of the recorder, which imports their modules only once."""

from __future__ import annotations

import gc
import importlib
import os
import pkgutil
import subprocess
import sys
import traceback

__all__ = ["popen", "preload"]


def preload():
    """Import the modules that the commands would import."""
    for name in ("tercet.net.cli.ctl", "tercet.net.cli.ctl_v2"):
        for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
            importlib.import_module(module.name)


def popen(program, args, env, **options):
    """Return a ``Popen`` whose child calls the entry point ``program`` instead of executing a file."""
    entry_point = getattr(importlib.import_module("tercet.net.cli.ctl.main"), program)

    def run():
        try:
            gc.freeze()  # the recorder's file objects must not close descriptors that the command reuses
            # As an exec would. Popen returns when its error pipe, which is among these, is closed.
            os.closerange(3, os.sysconf("SC_OPEN_MAX"))
            os.environ.clear()
            os.environ.update(env)
            sys.argv = [program, *args]
            # The streams of an interpreter that starts without a locale.
            sys.stdin = open(0, encoding="utf-8", errors="surrogateescape", newline="\n", closefd=False)
            sys.stdout = open(1, "w", encoding="utf-8", errors="surrogateescape", closefd=False)
            sys.stderr = open(2, "w", 1, encoding="utf-8", errors="backslashreplace", closefd=False)
            entry_point()  # ends with os._exit
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)

    return subprocess.Popen([program], preexec_fn=run, restore_signals=False, **options)
