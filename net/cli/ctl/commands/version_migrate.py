"""``version`` and ``migrate``."""

from __future__ import annotations

import os

from ..context import Context
from ..errors import ERROR, Failure
from ..output import write


def version(context: Context) -> None:
    """Run ``version``: print the name and version of the emulated etcd tool, which scripts parse."""
    name = context.program.etcd_name
    release = context.program.version
    write(f"{name} version: {release}\nAPI version: {release.rpartition('.')[0]}\n")


def migrate(context: Context) -> None:
    """Run ``migrate``. It always fails, because Tercet data directories have no etcd v2 store file."""
    from tercet.core.data_paths import DataPaths  # deferred, so that ``version`` starts quickly

    if not context.text("transformer"):
        write("using default transformer\n")
    directory = DataPaths(context.text("data-dir")).snap
    try:
        os.listdir(directory)
    except OSError as problem:
        raise Failure(ERROR, f"open {directory}: {(problem.strerror or '').lower()}") from None
    raise Failure(ERROR, f"{directory} has no keys of a v2 store")
