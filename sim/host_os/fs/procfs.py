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
from ..nodes import Attributes, Directory, Node

__all__ = ["CPU_COUNT", "RESIDENT_KIB", "ProcDirectory"]

CPU_COUNT: Final = 4
RESIDENT_KIB: Final = 65_536  # of each process
_MEMORY_KIB: Final = 8 << 20  # of each host
_PAGE_KIB: Final = 4
_TICKS_PER_SECOND: Final = 100
_BOOT_TIME: Final = 1_699_999_000  # in seconds since 1970, before every run
_STAT_FIELDS: Final = 52
_DEVICE: Final = 22
_NAME_CHARACTERS: Final = 15  # Linux truncates the name of a process


class _Link(NamedTuple):
    target: str


#: The text of a file, a symbolic link, or the entries of a directory.
_Content: TypeAlias = str | _Link | Mapping[str, "_Content"]


class ProcDirectory(Directory):
    """``/proc``, or a directory below it."""

    def get(self, name: str) -> Node | None:
        """Return a new node with the current contents of an entry, or None if there is no such entry."""
        content = self._contents().get(name)
        if content is None:
            return None
        # The inode number is derived from the path, so that each lookup gives the same one.
        number = crc32(f"{self.path}/{name}".encode())
        if isinstance(content, Mapping):
            node: Node = ProcDirectory(number, _DEVICE, Attributes(stat.S_IFDIR | 0o555, 0, 0), self.changed)
        elif isinstance(content, _Link):
            node = Node(number, _DEVICE, Attributes(stat.S_IFLNK | 0o777, 0, 0), self.changed)
            node.fill(os.fsencode(content.target))
        else:
            node = Node(number, _DEVICE, Attributes(stat.S_IFREG | 0o444, 0, 0), self.changed)
            node.fill(os.fsencode(content))
        node.parent = self
        node.name = name
        node.links = 1
        return node

    def names(self) -> list[str]:
        return list(self._contents())

    def _contents(self) -> Mapping[str, _Content]:
        """Generate the entries of this directory, as the calling process sees them."""
        caller = current_process()
        processes = {str(process.pid): process for process in (*caller.host.children, caller)}
        if self.path == "/proc":
            # An empty mapping only says that the entry is a directory. That generates its own entries.
            directories: dict[str, _Content] = {pid: {} for pid in processes}
            return {**_files_of_host(caller), "self": _Link(str(caller.pid)), **directories}
        if self.name in processes:
            return _files_of_process(processes[self.name])
        return {}  # the process has ended


def _files_of_host(caller: Process) -> dict[str, str]:
    """Return the text of each file directly in ``/proc``, by name."""
    uptime = machine_of(caller).clock.wall_ns() / SECOND - _BOOT_TIME
    idle_ticks = max(round(uptime * _TICKS_PER_SECOND), 0)
    # The fourth number is the idle time. The first line has the sums over all CPUs.
    cpu_lines = [f"cpu  0 0 0 {idle_ticks * CPU_COUNT} 0 0 0 0 0 0"]
    cpu_lines += [f"cpu{number} 0 0 0 {idle_ticks} 0 0 0 0 0 0" for number in range(CPU_COUNT)]
    memory = {"MemTotal": _MEMORY_KIB, "MemFree": _MEMORY_KIB // 2, "MemAvailable": _MEMORY_KIB // 2}
    memory |= dict.fromkeys(("Buffers", "Cached", "Active", "Inactive", "Shmem", "SwapTotal", "SwapFree"), 0)
    return {
        "cpuinfo": "".join(f"processor\t: {number}\n\n" for number in range(CPU_COUNT)),
        # The three load averages, the running and total tasks, and the latest PID.
        "loadavg": f"0.00 0.00 0.00 1/{len(caller.host.children) + 1} {caller.host.last_pid}\n",
        "meminfo": "".join(f"{name}: {size} kB\n" for name, size in memory.items()),
        "stat": "\n".join([*cpu_lines, "intr 0", "ctxt 0", f"btime {_BOOT_TIME}", "softirq 0\n"]),
        # The seconds since the boot, and the idle seconds of all CPUs together.
        "uptime": f"{uptime:.2f} {uptime * CPU_COUNT:.2f}\n",
    }


def _files_of_process(process: Process) -> dict[str, str]:
    """Return the text of each file in ``/proc/PID``, by name."""
    state = current_kernel().state(process)
    name = process.name[:_NAME_CHARACTERS]
    # A process without a simulated parent appears as a child of init.
    parent = 1 if state.parent is None else state.parent.pid
    threads = max(len(state.threads), 1)
    pages = RESIDENT_KIB // _PAGE_KIB
    fields: dict[int, object] = {  # by their numbers in proc(5)
        1: process.pid,
        2: f"({name})",
        3: "S",
        4: parent,
        5: state.group,
        6: state.session,
        20: threads,
        22: process.number,  # the start time, by which psutil tells two processes with one PID apart
        23: RESIDENT_KIB * 1024,
        24: pages,
    }
    user, group, _ = credentials()
    status = {
        "Name": name,
        "State": "S (sleeping)",
        "Pid": process.pid,
        "PPid": parent,
        # The real, effective, saved and file system IDs are all the same.
        "Uid": "\t".join([str(user)] * 4),
        "Gid": "\t".join([str(group)] * 4),
        "VmRSS": f"{RESIDENT_KIB} kB",
        "Threads": threads,
    }
    return {
        "cmdline": "".join(f"{word}\0" for word in state.arguments or [process.name]),
        "stat": " ".join(str(fields.get(number, 0)) for number in range(1, _STAT_FIELDS + 1)) + "\n",
        # In pages: the total size, resident, shared, text, libraries, data and dirty.
        "statm": f"{pages} {pages} 0 0 0 {pages} 0\n",
        "status": "".join(f"{key}:\t{value}\n" for key, value in status.items()),
    }
