"""The memory and CPU limits of this process's cgroups, in both versions of Linux's interface.

Source: the kernel's admin-guide/cgroup-v2 and admin-guide/cgroup-v1/memory. Nothing is cached, because a
process can be moved, and a limit changed, at any time.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from math import ceil, inf
from pathlib import Path

from ..common import portable

#: The rows of ``memory.stat`` that count as used. The kernel reclaims its caches before it kills a process.
_UNRECLAIMABLE = ("active_anon", "inactive_anon", "unevictable")
_WORKER_BYTES = 512 << 20  # for a process that runs simulations


def has_free_memory(size: int, proc: Path = Path("/proc/self")) -> bool:
    """Return whether ``size`` more bytes fit without swap. A limit that cannot be read does not count."""
    if _free_bytes(proc) >= size:
        return True
    portable.release_free_memory()  # or an earlier response would still count as used
    return _free_bytes(proc) >= size


def available_workers(proc: Path = Path("/proc/self")) -> int:
    """Return how many worker processes fit the cores, the CPU quota and the memory limit; at least 1."""
    cores = portable.usable_cores()
    with suppress(OSError, ValueError):  # this is not Linux
        for directory in _directories(proc, "cpu"):
            with suppress(OSError, ValueError):  # this cgroup has no CPU controller
                cores = ceil(min(cores, _cpu_quota_in(directory)))
    return max(int(min(cores, _free_bytes(proc) / _WORKER_BYTES)), 1)


def _cpu_quota_in(cgroup: Path) -> float:
    """Return the quota in cores."""
    names = ["cpu.max"] if (cgroup / "cpu.max").exists() else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
    quota, period = " ".join((cgroup / name).read_text(encoding="utf-8") for name in names).split()
    return inf if quota in ("max", "-1") else int(quota) / int(period)


def _free_bytes(proc: Path) -> float:
    free_bytes = inf
    with suppress(OSError, ValueError):  # this is not Linux
        for directory in _directories(proc, "memory"):
            with suppress(OSError, ValueError, KeyError):  # this cgroup has no memory controller
                free_bytes = min(free_bytes, _free_bytes_in(directory))
    return free_bytes


def _free_bytes_in(cgroup: Path) -> float:
    rows = dict(line.split() for line in (cgroup / "memory.stat").read_text(encoding="utf-8").splitlines())
    if "hierarchical_memory_limit" in rows:  # version 1
        used_bytes = sum(int(rows[f"total_{name}"]) for name in _UNRECLAIMABLE)
        return int(rows["hierarchical_memory_limit"]) - used_bytes
    limit = (cgroup / "memory.max").read_text(encoding="utf-8").strip()
    if limit == "max":
        return inf
    return int(limit) - sum(int(rows[name]) for name in _UNRECLAIMABLE)


def _directories(proc: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of the process's cgroups and of their visible ancestors."""
    cgroups = {}  # by type of file system
    for line in (proc / "cgroup").read_text(encoding="utf-8").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            cgroups["cgroup2"] = Path(path)
        elif controller in controllers.split(","):
            cgroups["cgroup"] = Path(path)
    for line in (proc / "mountinfo").read_text(encoding="utf-8", errors="replace").splitlines():
        _, _, _, root, mount_point, *_, file_system, _, options = line.split(" ")
        if file_system == "cgroup" and controller not in options.split(","):
            continue
        # A container may mount only its own part of the hierarchy, which starts at ``root``.
        if file_system in cgroups and cgroups[file_system].is_relative_to(root):
            relative_path = cgroups[file_system].relative_to(root)
            for ancestor in (relative_path, *relative_path.parents):
                yield mount_point / ancestor
