"""The files in ``/proc`` that psutil and the Prometheus client read. Each lookup generates them anew.

The processes are those of the caller's host. The sizes are constants, and no process uses CPU time.

Source: the Linux manual page proc(5).
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias
from zlib import crc32

from tercet.net.common.portable import credentials

from ...engine.engine import SECOND
from ...world.host import Process
from ..kernel import current_kernel, current_process, machine_of
from ..nodes import Attributes, Directory, FileNode
from ..process_state import ProcessState
from ..start_time import WALL_START_NS

CPU_COUNT: Final = 4
RESIDENT_KIB: Final = 65_536  # of each process
_MEMORY_KIB: Final = 8 << 20  # of each host
_PAGE_KIB: Final = 4
_RESIDENT_PAGES: Final = RESIDENT_KIB // _PAGE_KIB
_TICKS_PER_SECOND: Final = 100
_BOOT_TIME: Final = WALL_START_NS // SECOND - 1000  # in seconds since 1970, before every run
_STAT_FIELD_COUNT: Final = 52
_DEVICE: Final = 22
_NAME_CHARACTERS: Final = 15  # Linux truncates the name of a process
#: All entries belong to root, and are read-only.
_DIRECTORY_ATTRIBUTES: Final = Attributes(stat.S_IFDIR | 0o555, uid=0, gid=0)
_LINK_ATTRIBUTES: Final = Attributes(stat.S_IFLNK | 0o777, uid=0, gid=0)
_FILE_ATTRIBUTES: Final = Attributes(stat.S_IFREG | 0o444, uid=0, gid=0)
_INIT_PID: Final = 1


class _Link(NamedTuple):
    target: str


#: The text of a file, a symbolic link, or the entries of a directory.
_Content: TypeAlias = str | _Link | Mapping[str, "_Content"]


class ProcDirectory(Directory):
    """``/proc``, or a directory below it."""

    def get(self, name: str) -> FileNode | None:
        """Return a new node with the current contents of an entry, or None if there is no such entry."""
        content = self._generate_entries().get(name)
        if content is None:
            return None
        # The inode number is derived from the path, so that each lookup gives the same one.
        number = crc32(f"{self.path}/{name}".encode())
        if isinstance(content, Mapping):
            node: FileNode = ProcDirectory(number, _DEVICE, _DIRECTORY_ATTRIBUTES, now=self.changed)
        elif isinstance(content, _Link):
            node = FileNode(number, _DEVICE, _LINK_ATTRIBUTES, now=self.changed)
            node.set_initial_contents(os.fsencode(content.target))
        else:
            node = FileNode(number, _DEVICE, _FILE_ATTRIBUTES, now=self.changed)
            node.set_initial_contents(os.fsencode(content))
        node.parent = self
        node.name = name
        node.links = 1
        return node

    def names(self) -> list[str]:
        return list(self._generate_entries())

    def _generate_entries(self) -> Mapping[str, _Content]:
        """Generate the entries of this directory, as the calling process sees them."""
        caller = current_process()
        process_by_pid = {str(process.pid): process for process in (*caller.host.children, caller)}
        if self.path == "/proc":
            # Each process has a directory. An empty mapping is enough here, because ``get`` turns it into
            # another ``ProcDirectory``, which generates its own entries below.
            directories: dict[str, _Content] = {pid: {} for pid in process_by_pid}
            return {**_files_of_host(caller), "self": _Link(str(caller.pid)), **directories}
        if self.name in process_by_pid:  # this is the directory of a process, whose name is its PID
            return _files_of_process(process_by_pid[self.name])
        return {}  # the process has ended


def _files_of_host(caller: Process) -> dict[str, str]:
    """Return the text of each file directly in ``/proc``, by name."""
    uptime_seconds = machine_of(caller).clock.wall_ns() / SECOND - _BOOT_TIME
    process_count = len(caller.host.children) + 1  # ``children`` omits the host's main process
    return {
        "cpuinfo": "".join(f"processor\t: {number}\n\n" for number in range(CPU_COUNT)),
        # The three load averages, the running and total tasks, and the latest PID.
        "loadavg": f"0.00 0.00 0.00 1/{process_count} {caller.host.last_pid}\n",
        "meminfo": _meminfo(),
        "stat": _stat_of_host(uptime_seconds),
        # The seconds since the boot, and the idle seconds of all CPUs together.
        "uptime": f"{uptime_seconds:.2f} {uptime_seconds * CPU_COUNT:.2f}\n",
    }


def _meminfo() -> str:
    """Return the text of ``/proc/meminfo`` for a host whose memory is half free."""
    sizes = {"MemTotal": _MEMORY_KIB, "MemFree": _MEMORY_KIB // 2, "MemAvailable": _MEMORY_KIB // 2}
    for name in ("Buffers", "Cached", "Active", "Inactive", "Shmem", "SwapTotal", "SwapFree"):
        sizes[name] = 0
    return "".join(f"{name}: {size} kB\n" for name, size in sizes.items())


def _stat_of_host(uptime_seconds: float) -> str:
    """Return the text of ``/proc/stat`` for a host whose CPUs have been idle since its boot."""
    # The uptime is computed from the host's wall clock, so it is negative if that clock is set far back.
    idle_ticks = max(round(uptime_seconds * _TICKS_PER_SECOND), 0)
    # The fourth number is the idle time. The first line has the sums over all CPUs.
    lines = [f"cpu  0 0 0 {idle_ticks * CPU_COUNT} 0 0 0 0 0 0"]
    for number in range(CPU_COUNT):
        lines.append(f"cpu{number} 0 0 0 {idle_ticks} 0 0 0 0 0 0")
    lines += ["intr 0", "ctxt 0", f"btime {_BOOT_TIME}", "softirq 0"]
    return "\n".join(lines) + "\n"


def _files_of_process(process: Process) -> dict[str, str]:
    """Return the text of each file in ``/proc/PID``, by name."""
    state = current_kernel().state(process)
    # A process that runs a function, and not a command line, has no arguments.
    arguments = state.arguments or [process.name]
    pages = _RESIDENT_PAGES
    return {
        "cmdline": "".join(f"{word}\0" for word in arguments),
        # threadpoolctl, which scikit-learn uses, fails without this file. The real one would vary by run.
        "maps": "",
        "stat": _stat_of_process(process, state),
        # In pages: the total size, resident, shared, text, libraries, data and dirty.
        "statm": f"{pages} {pages} 0 0 0 {pages} 0\n",
        "status": _status_of_process(process, state),
    }


def _stat_of_process(process: Process, state: ProcessState) -> str:
    """Return the text of ``/proc/PID/stat``, a single line of fields. Those that are not simulated are 0."""
    fields: dict[int, object] = {  # by their numbers in proc(5)
        1: process.pid,
        2: f"({process.name[:_NAME_CHARACTERS]})",
        3: "S",  # sleeping
        4: _parent_pid(state),
        5: state.group,
        6: state.session,
        20: _thread_count(state),
        22: process.number,  # the start time, by which psutil tells two processes with one PID apart
        23: RESIDENT_KIB * 1024,  # the virtual memory in bytes
        24: _RESIDENT_PAGES,
    }
    return " ".join(str(fields.get(number, 0)) for number in range(1, _STAT_FIELD_COUNT + 1)) + "\n"


def _status_of_process(process: Process, state: ProcessState) -> str:
    """Return the text of ``/proc/PID/status``."""
    uid, gid, _ = credentials()
    status = {
        "Name": process.name[:_NAME_CHARACTERS],
        "State": "S (sleeping)",
        "Pid": process.pid,
        "PPid": _parent_pid(state),
        # The real, effective, saved and file system IDs are all the same.
        "Uid": f"{uid}\t{uid}\t{uid}\t{uid}",
        "Gid": f"{gid}\t{gid}\t{gid}\t{gid}",
        "VmRSS": f"{RESIDENT_KIB} kB",
        "Threads": _thread_count(state),
    }
    return "".join(f"{key}:\t{value}\n" for key, value in status.items())


def _parent_pid(state: ProcessState) -> int:
    """Return the PID of a process's parent. One without a simulated parent appears as a child of init."""
    return _INIT_PID if state.parent is None else state.parent.pid


def _thread_count(state: ProcessState) -> int:
    """Return the number of a process's threads. One that has only Trio tasks appears to have one thread."""
    return max(len(state.threads), 1)
