"""Find the modules and scripts that programs have written to the disk of their host.

Imports read the real disk, which is much faster, and has all modules that a host has not written itself. The
functions here make no system call, so they have no effect on the run.
"""

from __future__ import annotations

import stat

from ...world.host import ProcessDied
from ..fs.file_system import FileSystem
from ..kernel import current_process, machine_of
from ..nodes import Directory, Node

__all__ = ["is_own_directory", "own_file", "read_own_file"]


def _own_node(path: str) -> Node | None:
    """Return the node at an absolute, normalized path, unless it is missing or only shows a real file."""
    try:
        file_system = machine_of(current_process()).disk.mounted
    except ProcessDied:  # the caller is the simulator, or a finalizer whose process has ended
        return None
    if not isinstance(file_system, FileSystem):  # the host has made no file call yet
        return None
    node: Node | None = file_system.root
    for name in filter(None, path.split("/")):
        if not isinstance(node, Directory):
            return None
        # Unlike ``Directory.get``, this does not look for a real file.
        node = node.entries.get(name)
    return node if node is not None and node.real_path is None else None


def is_own_directory(path: str) -> bool:
    """Return whether the caller's host has created a directory at an absolute path."""
    return isinstance(_own_node(path), Directory)


def own_file(path: str) -> Node | None:
    """Return the regular file that the caller's host has created or changed at an absolute path, or None."""
    node = _own_node(path)
    return node if node is not None and node.kind == stat.S_IFREG else None


def read_own_file(path: str) -> bytes | None:
    """Return the contents of ``own_file(path)``, or None if there is no such file."""
    node = own_file(path)
    return None if node is None else node.contents.read(0, node.contents.size)
