"""Stand-ins for the functions of ``os`` that read or change modes, owners, times and extended attributes.

``report_io`` announces a change, so that a simulated fault can fail the call or kill the process before the
change takes effect.
"""

from __future__ import annotations

import errno
import math
import operator
import os
import stat
import sys
from typing import Any, Final

from ...engine.engine import SECOND
from ...engine.escape_guard import refuse
from ..kernel import current_kernel, os_error, report_io, system_call
from ..nodes import Attributes, FileNode
from .file_system import ROOT_UID, FileSystem
from .paths import (
    NAME_MAX,
    PATH_MAX,
    NodeDescription,
    current_file_system,
    decode_path,
    filename_in_errors,
    find_node,
    find_real_node,
    is_permitted,
    require_permission,
)

__tracebackhide__ = True  # hide these frames in pytest tracebacks

_BLOCK_BYTES: Final = 4096
_STAT_BLOCK_BYTES: Final = 512  # the unit of ``st_blocks``
_UNCHANGED_ID: Final = -1  # as an argument of ``chown``
_ID_MAX: Final = 0xFFFF_FFFE  # of a user or group
_REPORTED_CAPACITY: Final = 1 << 40  # in bytes, of a disk that has no limit
_NULL_DEVICE_NUMBER: Final = 0x103
_XATTR_CREATE = 1
_XATTR_REPLACE = 2
_XATTR_SIZE_MAX = 65_536
_XATTR_NAMESPACES: Final = ("user.", "trusted.")
_NO_ATTRIBUTE: Final = errno.ENODATA
_PATHCONF_LIMITS: Final = {"PC_NAME_MAX": NAME_MAX, "PC_PATH_MAX": PATH_MAX, "PC_PIPE_BUF": 4096}


def look_up(path: Any, dir_fd: int | None = None, follow: bool = True) -> FileNode:
    """Return the node of a path or descriptor. This begins a system call, except for a real file.

    A system call can delay or preempt the caller. Libraries cache what they read from real files, so only the
    first run in an interpreter would make that call, and it would differ from its replays.
    """
    node = find_real_node(path, dir_fd, follow)
    if node is not None:
        return node
    system_call()
    return find_node(path, dir_fd, follow)


def status(path: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> os.stat_result:
    """Stand in for ``os.stat``, ``os.fstat`` and ``os.lstat``."""
    is_pipe_or_socket = isinstance(path, int) and not isinstance(current_kernel().find(path), NodeDescription)
    if is_pipe_or_socket:
        system_call()
        node = _node_for_pipe_or_socket(descriptor=path)
    else:
        with filename_in_errors(path):
            node = look_up(path, dir_fd, follow_symlinks)
    return _stat_result(node)


def _node_for_pipe_or_socket(descriptor: int) -> FileNode:
    """Return a new node that describes a pipe or a socket, which has none in the file system."""
    file_system = current_file_system()
    kind = current_kernel().find(descriptor).file_type
    permissions = 0o777 if kind == stat.S_IFSOCK else 0o600
    attributes = Attributes(kind | permissions, file_system.uid, file_system.gid)
    node = FileNode(number=descriptor, device=0, attributes=attributes, now=file_system.now())
    node.links = 1
    return node


def _stat_result(node: FileNode) -> os.stat_result:
    """Return the metadata of a node as ``os.stat`` does."""
    mode, uid, gid, _ = node.attributes
    # As on ext4, a directory takes one block, and a symbolic link none, because it is stored in its inode.
    size = _BLOCK_BYTES if node.kind == stat.S_IFDIR else node.contents.size
    blocks = (size + _BLOCK_BYTES - 1) // _BLOCK_BYTES  # rounded up
    if node.kind == stat.S_IFLNK:
        blocks = 0
    times_ns = {"st_atime": node.accessed, "st_mtime": node.modified, "st_ctime": node.changed}

    # A ``stat_result`` is a tuple of ten fields, in which the times are whole seconds.
    whole_seconds = [ns // SECOND for ns in times_ns.values()]
    tuple_fields = (mode, node.number, node.device, node.links, uid, gid, size, *whole_seconds)
    # Its further fields, including the exact times, are available only by name.
    named_fields: dict[str, float] = {
        "st_blksize": _BLOCK_BYTES,
        "st_blocks": blocks * _BLOCK_BYTES // _STAT_BLOCK_BYTES,
        "st_rdev": _NULL_DEVICE_NUMBER if node.kind == stat.S_IFCHR else 0,  # /dev/null is the only device
    }
    for name, ns in times_ns.items():
        named_fields[name] = ns // SECOND + (ns % SECOND) * 1e-9  # rounded as CPython does
        named_fields[f"{name}_ns"] = ns
    return os.stat_result(tuple_fields, named_fields)


def access(
    path: Any,
    mode: int,
    *,
    dir_fd: int | None = None,
    effective_ids: bool = False,
    follow_symlinks: bool = True,
) -> bool:
    """Stand in for ``os.access``.

    ``effective_ids`` is ignored, because the simulated file system has only one user ID for all calls.
    """
    try:
        node = look_up(decode_path(path), dir_fd, follow_symlinks)
    except OSError:
        return False
    # Linux rejects unknown bits with EINVAL, and ``os.access`` turns every error into False.
    unknown_bits = mode & ~(os.R_OK | os.W_OK | os.X_OK)
    if unknown_bits:
        return False
    return is_permitted(current_file_system(), node, mode)


def statvfs(path: Any) -> os.statvfs_result:
    """Stand in for ``os.statvfs`` and ``os.fstatvfs``.

    It reports a block size of one byte, so all counts of blocks are exact counts of bytes.
    """
    device = status(path).st_dev
    disk = current_file_system().disk
    capacity = _REPORTED_CAPACITY if disk.capacity is None else disk.capacity
    total = capacity + _BLOCK_BYTES  # the root directory takes space, too
    free = max(capacity - disk.used(), 0)
    return os.statvfs_result(
        (
            1,  # f_bsize
            1,  # f_frsize
            total,  # f_blocks
            free,  # f_bfree
            free,  # f_bavail
            _REPORTED_CAPACITY,  # f_files: the number of inodes has no limit
            _REPORTED_CAPACITY,  # f_ffree
            _REPORTED_CAPACITY,  # f_favail
            0,  # f_flag
            NAME_MAX,  # f_namemax
            device,  # f_fsid
        )
    )


def pathconf(path: Any, name: str | int) -> int:
    """Stand in for ``os.pathconf`` and ``os.fpathconf``. ``name`` is the name or the number of a limit."""
    status(path)  # raises if the path does not exist
    for limit_name, value in _PATHCONF_LIMITS.items():
        if name in (limit_name, os.pathconf_names[limit_name]):
            return value
    refuse(f"os.pathconf({name!r})", f"only {', '.join(_PATHCONF_LIMITS)} are simulated")


def set_umask(mask: int, /) -> int:
    """Stand in for ``os.umask``."""
    state = current_kernel().state()
    previous = state.umask
    state.umask = operator.index(mask) & 0o777
    return previous


def _begin_call_on_node(path: Any, dir_fd: int | None, follow: bool) -> tuple[FileSystem, FileNode]:
    """Begin a system call, and return the caller's file system and the node of a path or descriptor."""
    system_call()
    return current_file_system(), find_node(path, dir_fd, follow)


def _has_owner_rights(file_system: FileSystem, node: FileNode) -> bool:
    """Return whether the user has an owner's rights. Root has them, and so has any user for a real file."""
    return file_system.uid in (ROOT_UID, node.attributes.uid) or node.real_path is not None


def _change_attributes(file_system: FileSystem, node: FileNode, call: str, **fields: Any) -> None:
    """Replace these fields of the node's ``Attributes``, for the system call ``call``, such as "chmod"."""
    report_io("write", call, node.path)  # a fault can fail the call or kill the caller here
    file_system.set_attributes(node, node.attributes._replace(**fields))


def _without_set_id_bits(mode: int) -> int:
    """Return a mode without the bits that let a program run as the file's user or group."""
    mode &= ~stat.S_ISUID
    if mode & stat.S_IXGRP:  # otherwise, the set-group-ID bit grants no privilege
        mode &= ~stat.S_ISGID
    return mode


def clear_set_id_bits(file_system: FileSystem, node: FileNode) -> None:
    """Clear the set-user-ID and set-group-ID bits of a file that an ordinary user is about to change."""
    if file_system.uid == ROOT_UID:
        return
    mode = _without_set_id_bits(node.attributes.mode)
    if mode != node.attributes.mode:
        file_system.set_attributes(node, node.attributes._replace(mode=mode))


def chmod(path: Any, mode: int, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> None:
    """Stand in for ``os.chmod`` and ``os.fchmod``."""
    mode = operator.index(mode) & 0o7777
    with filename_in_errors(path):
        file_system, node = _begin_call_on_node(path, dir_fd, follow_symlinks)
        # Linux cannot change the mode of a symbolic link itself. This is Python's error for that case.
        if node.kind == stat.S_IFLNK:
            raise NotImplementedError("chmod: follow_symlinks unavailable on this platform")
        if not _has_owner_rights(file_system, node):
            raise os_error(errno.EPERM)
    _change_attributes(file_system, node, "chmod", mode=node.kind | mode)


def _resulting_id(requested: int, current: int) -> int:
    """Return the user or group ID that a file has after ``chown``, where -1 keeps the ``current`` one."""
    if not _UNCHANGED_ID <= operator.index(requested) <= _ID_MAX:
        raise OverflowError("the user or group ID is out of range")
    return current if requested == _UNCHANGED_ID else operator.index(requested)


def chown(path: Any, uid: int, gid: int, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> None:
    """Stand in for ``os.chown``, ``os.fchown`` and ``os.lchown``."""
    with filename_in_errors(path):
        file_system, node = _begin_call_on_node(path, dir_fd, follow_symlinks)
        mode, old_uid, old_gid, _ = node.attributes
        new_uid = _resulting_id(uid, old_uid)
        new_gid = _resulting_id(gid, old_gid)
        sets_an_id = uid != _UNCHANGED_ID or gid != _UNCHANGED_ID
        if sets_an_id and file_system.uid != ROOT_UID:
            # An ordinary user can only give one of their own files to one of their own groups.
            is_own_group = new_gid == old_gid or new_gid in file_system.groups
            keeps_own_file = _has_owner_rights(file_system, node) and new_uid == old_uid
            if not (keeps_own_file and is_own_group):
                raise os_error(errno.EPERM)
    # Linux clears a file's set-user-ID and set-group-ID bits in ``chown``, even for root.
    if node.kind != stat.S_IFDIR:
        mode = _without_set_id_bits(mode)
    _change_attributes(file_system, node, "chown", mode=mode, uid=new_uid, gid=new_gid)


def _to_nanoseconds(seconds: Any) -> int:
    """Convert an integer or a float to ns, rounding down as ``os.utime`` does."""
    if not isinstance(seconds, float):
        return operator.index(seconds) * SECOND
    fraction, whole = math.modf(seconds)
    return int(whole) * SECOND + math.floor(fraction * 1e9)


def utime(
    path: Any, times: Any = None, *, ns: Any = None, dir_fd: int | None = None, follow_symlinks: bool = True
) -> None:
    """Stand in for ``os.utime``."""
    new_times = _parse_times(times, ns)
    # Only since Python 3.13 do the errors of ``os.utime`` include the file name.
    paths_in_errors = [path] if sys.version_info >= (3, 13) else []
    with filename_in_errors(*paths_in_errors):
        file_system, node = _begin_call_on_node(path, dir_fd, follow_symlinks)
        # A user who is not the owner can only set the current time, and needs write permission for that.
        if not _has_owner_rights(file_system, node):
            if new_times is not None:
                raise os_error(errno.EPERM)
            require_permission(file_system, node, os.W_OK)
    report_io("write", "utime", node.path)
    # Timestamps are not among the node's ``Attributes``, so the journal does not record this change, and a
    # power cut does not undo it.
    node.changed = file_system.now()
    if new_times is None:  # the caller requests the current time
        node.accessed = node.changed
        node.modified = node.changed
    else:
        node.accessed, node.modified = new_times


def _parse_times(times: Any, ns: Any) -> tuple[int, int] | None:
    """Return the access and modification time in ns from the arguments of ``os.utime``, or None for now."""
    if times is not None and ns is not None:
        raise ValueError("utime: you may specify either 'times' or 'ns' but not both")
    if times is not None:
        accessed, modified = _require_pair("times", times)
        return _to_nanoseconds(accessed), _to_nanoseconds(modified)
    if ns is not None:
        accessed, modified = _require_pair("ns", ns)
        return operator.index(accessed), operator.index(modified)
    return None


def _require_pair(parameter: str, value: Any) -> tuple[Any, Any]:
    if type(value) is not tuple or len(value) != 2:
        raise TypeError(f"utime: {parameter!r} must be a tuple of two numbers")
    return value


def _require_xattr_access(file_system: FileSystem, node: FileNode, name: str, wanted: int) -> None:
    """Raise ``OSError`` unless ``name`` is valid for an extended attribute, and the caller may access it.

    Args:
        wanted: ``os.R_OK`` to read the attribute, or ``os.W_OK`` to change it.
    """
    if not 0 < len(os.fsencode(name)) <= NAME_MAX:
        raise os_error(errno.ERANGE)
    if not name.startswith(_XATTR_NAMESPACES):
        raise os_error(errno.ENOTSUP)
    # See xattr(7): only files and directories have "user" attributes, and only root sees "trusted" ones.
    if name.startswith("user."):
        is_available = node.kind in (stat.S_IFREG, stat.S_IFDIR)
    else:
        is_available = file_system.uid == ROOT_UID
    if not is_available:
        # A change is forbidden, and to a reader the attribute appears to be missing.
        raise os_error(errno.EPERM if wanted == os.W_OK else _NO_ATTRIBUTE)
    require_permission(file_system, node, wanted)
    if name in _XATTR_NAMESPACES:  # nothing follows the namespace
        raise os_error(errno.EINVAL)


def getxattr(path: Any, attribute: Any, *, follow_symlinks: bool = True) -> bytes:
    """Stand in for ``os.getxattr``."""
    with filename_in_errors(path):
        name = decode_path(attribute)
        file_system, node = _begin_call_on_node(path, dir_fd=None, follow=follow_symlinks)
        _require_xattr_access(file_system, node, name, os.R_OK)
        xattrs = dict(node.attributes.extended)
        if name not in xattrs:
            raise os_error(_NO_ATTRIBUTE)
    return xattrs[name]


def setxattr(path: Any, attribute: Any, value: Any, flags: int = 0, *, follow_symlinks: bool = True) -> None:
    """Stand in for ``os.setxattr``."""
    name = decode_path(attribute)
    new_value = bytes(memoryview(value))
    with filename_in_errors(path):
        file_system, node = _begin_call_on_node(path, dir_fd=None, follow=follow_symlinks)
        _require_xattr_access(file_system, node, name, os.W_OK)
        xattrs = dict(node.attributes.extended)
        if len(new_value) > _XATTR_SIZE_MAX:
            raise os_error(errno.E2BIG)
        if flags & _XATTR_CREATE and name in xattrs:
            raise os_error(errno.EEXIST)
        if flags & _XATTR_REPLACE and name not in xattrs:
            raise os_error(_NO_ATTRIBUTE)
    xattrs[name] = new_value
    _change_attributes(file_system, node, "setxattr", extended=tuple(xattrs.items()))


def removexattr(path: Any, attribute: Any, *, follow_symlinks: bool = True) -> None:
    """Stand in for ``os.removexattr``."""
    with filename_in_errors(path):
        name = decode_path(attribute)
        file_system, node = _begin_call_on_node(path, dir_fd=None, follow=follow_symlinks)
        _require_xattr_access(file_system, node, name, os.W_OK)
        xattrs = dict(node.attributes.extended)
        if name not in xattrs:
            raise os_error(_NO_ATTRIBUTE)
    del xattrs[name]
    _change_attributes(file_system, node, "removexattr", extended=tuple(xattrs.items()))


def listxattr(path: Any = None, *, follow_symlinks: bool = True) -> list[str]:
    """Stand in for ``os.listxattr``."""
    with filename_in_errors(path):
        node = look_up("." if path is None else path, follow=follow_symlinks)
    return [name for name, _ in node.attributes.extended]
