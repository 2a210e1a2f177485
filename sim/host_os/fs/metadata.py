"""Stand-ins for the functions of ``os`` that read or change modes, owners, times and extended attributes."""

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
from ..nodes import Attributes, Node
from .file_system import FileSystem
from .paths import (
    NAME_MAX,
    PATH_MAX,
    NodeDescription,
    current_file_system,
    find_node,
    is_permitted,
    naming,
    parse,
    real_node,
    require,
)

__tracebackhide__ = True  # hide these frames in pytest tracebacks

__all__ = [
    "access", "chmod", "chown", "drop_privileges", "getxattr", "limit", "listxattr", "look_up", "removexattr",
    "set_times", "set_umask", "setxattr", "space", "status",
]  # fmt: skip

_BLOCK: Final = 4096
_REPORTED_CAPACITY: Final = 1 << 40  # in bytes, of a disk that has no limit
_NULL_DEVICE: Final = 0x103
_XATTR_CREATE, _XATTR_REPLACE, _XATTR_SIZE_MAX = 1, 2, 65_536
_NO_ATTRIBUTE: Final = errno.ENODATA
_LIMITS: Final = {"PC_NAME_MAX": NAME_MAX, "PC_PATH_MAX": PATH_MAX, "PC_PIPE_BUF": 4096}


def look_up(path: Any, dir_fd: int | None = None, follow: bool = True) -> Node:
    """Begin a system call that only reads, and return the node of a path or descriptor."""
    if (node := real_node(path, dir_fd, follow)) is not None:
        return node
    system_call()
    return find_node(path, dir_fd, follow)


def status(path: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> os.stat_result:
    """Stand in for ``os.stat``, ``os.fstat`` and ``os.lstat``."""
    if isinstance(path, int) and not isinstance(current_kernel().find(path), NodeDescription):
        system_call()
        system = current_file_system()
        kind = current_kernel().find(path).file_type
        mode = kind | (0o777 if kind == stat.S_IFSOCK else 0o600)
        node = Node(path, 0, Attributes(mode, system.uid, system.gid), system.now())
        node.links = 1
    else:
        with naming(path):
            node = look_up(path, dir_fd, follow_symlinks)
    mode, uid, gid, _ = node.attributes
    size = _BLOCK if node.kind == stat.S_IFDIR else node.contents.size
    more: dict[str, float] = {
        "st_blksize": _BLOCK,
        "st_blocks": 0 if node.kind == stat.S_IFLNK else -(-size // _BLOCK) * (_BLOCK // 512),
        "st_rdev": _NULL_DEVICE if node.kind == stat.S_IFCHR else 0,
    }
    times = {"st_atime": node.accessed, "st_mtime": node.modified, "st_ctime": node.changed}
    for name, ns in times.items():
        more[name], more[f"{name}_ns"] = ns // SECOND + ns % SECOND * 1e-9, ns
    seconds = [ns // SECOND for ns in times.values()]
    return os.stat_result((mode, node.number, node.device, node.links, uid, gid, size, *seconds), more)


def access(
    path: Any,
    mode: int,
    *,
    dir_fd: int | None = None,
    effective_ids: bool = False,
    follow_symlinks: bool = True,
) -> bool:
    """Stand in for ``os.access``."""
    try:
        node = look_up(parse(path), dir_fd, follow_symlinks)
    except OSError:
        return False
    return not mode & ~0o7 and is_permitted(current_file_system(), node, mode)


def space(path: Any) -> os.statvfs_result:
    """Stand in for ``os.statvfs`` and ``os.fstatvfs``. A block has one byte."""
    device, disk = status(path).st_dev, current_file_system().disk
    capacity = _REPORTED_CAPACITY if disk.capacity is None else disk.capacity
    total, free = capacity + _BLOCK, max(capacity - disk.used(), 0)  # the root directory takes space, too
    return os.statvfs_result((1, 1, total, free, free, *[_REPORTED_CAPACITY] * 3, 0, NAME_MAX, device))


def limit(path: Any, name: str | int) -> int:
    """Stand in for ``os.pathconf`` and ``os.fpathconf``."""
    status(path)
    for known, value in _LIMITS.items():
        if name in (known, os.pathconf_names[known]):
            return value
    refuse(f"os.pathconf({name!r})", f"only {', '.join(_LIMITS)} are simulated")


def set_umask(mask: int, /) -> int:
    """Stand in for ``os.umask``."""
    state = current_kernel().state()
    previous, state.umask = state.umask, operator.index(mask) & 0o777
    return previous


def _begin_change(path: Any, dir_fd: int | None, follow: bool) -> tuple[FileSystem, Node]:
    system_call()
    return current_file_system(), find_node(path, dir_fd, follow)


def _is_owner(system: FileSystem, node: Node) -> bool:
    return system.uid in (0, node.attributes.uid) or node.real is not None


def _change(system: FileSystem, node: Node, call: str, **fields: Any) -> None:
    report_io("write", call, node.path)
    system.set_attributes(node, node.attributes._replace(**fields))


def _unprivileged(mode: int) -> int:
    return mode & ~stat.S_ISUID & ~(stat.S_ISGID if mode & stat.S_IXGRP else 0)


def drop_privileges(system: FileSystem, node: Node) -> None:
    """Clear the set-user-ID and set-group-ID bits of a file that an ordinary user is about to change."""
    if system.uid and (mode := _unprivileged(node.attributes.mode)) != node.attributes.mode:
        system.set_attributes(node, node.attributes._replace(mode=mode))


def chmod(path: Any, mode: int, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> None:
    """Stand in for ``os.chmod`` and ``os.fchmod``."""
    mode = operator.index(mode) & 0o7777
    with naming(path):
        system, node = _begin_change(path, dir_fd, follow_symlinks)
        if node.kind == stat.S_IFLNK:
            raise NotImplementedError("chmod: follow_symlinks unavailable on this platform")
        if not _is_owner(system, node):
            raise os_error(errno.EPERM)
    _change(system, node, "chmod", mode=node.kind | mode)


def _identifier(value: int, unchanged: int) -> int:
    if not -1 <= operator.index(value) < 0xFFFF_FFFF:
        raise OverflowError("the user or group ID is out of range")
    return unchanged if value == -1 else operator.index(value)


def chown(path: Any, uid: int, gid: int, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> None:
    """Stand in for ``os.chown``, ``os.fchown`` and ``os.lchown``."""
    with naming(path):
        system, node = _begin_change(path, dir_fd, follow_symlinks)
        mode, old_uid, old_gid, _ = node.attributes
        new_uid, new_gid = _identifier(uid, old_uid), _identifier(gid, old_gid)
        is_allowed = _is_owner(system, node) and new_uid == old_uid and new_gid in {old_gid, *system.groups}
        if system.uid and (uid, gid) != (-1, -1) and not is_allowed:
            raise os_error(errno.EPERM)
    mode = mode if node.kind == stat.S_IFDIR else _unprivileged(mode)
    _change(system, node, "chown", mode=mode, uid=new_uid, gid=new_gid)


def _nanoseconds(seconds: Any) -> int:
    if not isinstance(seconds, float):
        return operator.index(seconds) * SECOND
    fraction, whole = math.modf(seconds)
    return int(whole) * SECOND + math.floor(fraction * 1e9)


def set_times(
    path: Any, times: Any = None, *, ns: Any = None, dir_fd: int | None = None, follow_symlinks: bool = True
) -> None:
    """Stand in for ``os.utime``."""
    if times is not None and ns is not None:
        raise ValueError("utime: you may specify either 'times' or 'ns' but not both")
    given = ns if times is None else times
    if given is not None and (type(given) is not tuple or len(given) != 2):
        raise TypeError(f"utime: {'ns' if times is None else 'times'!r} must be a tuple of two numbers")
    wanted = given and tuple(map(operator.index if times is None else _nanoseconds, given))
    with naming(path) if sys.version_info >= (3, 13) else naming():
        system, node = _begin_change(path, dir_fd, follow_symlinks)
        if not _is_owner(system, node):
            if wanted:
                raise os_error(errno.EPERM)
            require(system, node, os.W_OK)
    report_io("write", "utime", node.path)
    node.changed = system.now()
    node.accessed, node.modified = wanted or (node.changed, node.changed)


def _extended(path: Any, name: str, follow: bool, wanted: int) -> tuple[FileSystem, Node, dict[str, bytes]]:
    """Begin a call on an extended attribute. The file system has the namespaces user and trusted."""
    system, node = _begin_change(path, None, follow)
    if not 0 < len(os.fsencode(name)) <= NAME_MAX:
        raise os_error(errno.ERANGE)
    if not name.startswith(("user.", "trusted.")):
        raise os_error(errno.ENOTSUP)
    if node.kind not in (stat.S_IFREG, stat.S_IFDIR) if name.startswith("user.") else system.uid != 0:
        raise os_error(errno.EPERM if wanted == os.W_OK else _NO_ATTRIBUTE)
    require(system, node, wanted)
    if name in ("user.", "trusted."):
        raise os_error(errno.EINVAL)
    return system, node, dict(node.attributes.extended)


def getxattr(path: Any, attribute: Any, *, follow_symlinks: bool = True) -> bytes:
    """Stand in for ``os.getxattr``."""
    with naming(path):
        values = _extended(path, name := parse(attribute), follow_symlinks, os.R_OK)[2]
        if name not in values:
            raise os_error(_NO_ATTRIBUTE)
    return values[name]


def setxattr(path: Any, attribute: Any, value: Any, flags: int = 0, *, follow_symlinks: bool = True) -> None:
    """Stand in for ``os.setxattr``."""
    name, data = parse(attribute), bytes(memoryview(value))
    with naming(path):
        system, node, values = _extended(path, name, follow_symlinks, os.W_OK)
        if len(data) > _XATTR_SIZE_MAX:
            raise os_error(errno.E2BIG)
        if flags & (_XATTR_CREATE if name in values else _XATTR_REPLACE):
            raise os_error(errno.EEXIST if name in values else _NO_ATTRIBUTE)
    _change(system, node, "setxattr", extended=tuple((values | {name: data}).items()))


def removexattr(path: Any, attribute: Any, *, follow_symlinks: bool = True) -> None:
    """Stand in for ``os.removexattr``."""
    with naming(path):
        system, node, values = _extended(path, name := parse(attribute), follow_symlinks, os.W_OK)
        if values.pop(name, None) is None:
            raise os_error(_NO_ATTRIBUTE)
    _change(system, node, "removexattr", extended=tuple(values.items()))


def listxattr(path: Any = None, *, follow_symlinks: bool = True) -> list[str]:
    """Stand in for ``os.listxattr``."""
    with naming(path):
        return list(dict(look_up("." if path is None else path, None, follow_symlinks).attributes.extended))
