"""Find the modules and scripts that programs have written to the disk of their host.

Imports read the real disk, which is much faster, and has all modules that a host has not written itself. The
functions here make no system call, so they have no effect on the run.
"""

from __future__ import annotations

import stat

from ...host_os.fs.file_system import FileSystem
from ...host_os.kernel import current_process, machine_of
from ...host_os.nodes import Directory, FileNode
from ...world.host import ProcessDied


def _node_of_host(path: str) -> FileNode | None:
    """Return the node at an absolute, normalized path, unless it is missing or only shows a real file."""
    try:
        file_system = machine_of(current_process()).disk.mounted
    except ProcessDied:  # the caller is the simulator, or a finalizer whose process has ended
        return None
    if not isinstance(file_system, FileSystem):  # the host has made no file call yet
        return None
    node: FileNode | None = file_system.root
    for name in filter(None, path.split("/")):
        if not isinstance(node, Directory):
            return None
        # Unlike ``Directory.get``, this does not look for a real file.
        node = node.entries.get(name)
    if node is None or node.real_path is not None:
        return None
    return node


def is_directory_of_host(path: str) -> bool:
    """Return whether the caller's host has created a directory at an absolute path."""
    return isinstance(_node_of_host(path), Directory)


def file_of_host(path: str) -> FileNode | None:
    """Return the regular file that the caller's host has created or changed at an absolute path, or None."""
    node = _node_of_host(path)
    return node if node is not None and node.kind == stat.S_IFREG else None


def read_file_of_host(path: str) -> bytes | None:
    """Return the contents of ``file_of_host(path)``, or None if there is no such file."""
    node = file_of_host(path)
    return None if node is None else node.contents.read(0, node.contents.size)
