"""Boot test hosts with real systemd on a private network. Needs root.

A host is a system container: it shares the kernel, and has its own files, namespaces and cgroups::

    root = server_root()  # the private network cannot download anything
    with private_network(), booted_host(root, 1) as host:
        host.run("systemctl enable ssh")
        host.reboot()
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from .debian_roots import BASH, ENVIRONMENT, RESTRICTED, copy_root, enter_command
from .processes import wait_until

#: The address of the caller of ``private_network``.
WORKSTATION_ADDRESS: Final = "10.0.0.100"

_CLONE_NEWNET: Final = 0x40000000
_CGROUPS: Final = Path("/sys/fs/cgroup")
_WAIT_SECONDS: Final = 300
#: Units that act on the whole machine, or only cost time.
_MASKED_UNITS: Final = (
    "systemd-binfmt.service",
    "proc-sys-fs-binfmt_misc.automount",
    "getty.target",
    "apt-daily.timer",
    "apt-daily-upgrade.timer",
)


@contextmanager
def private_network() -> Iterator[None]:
    """Move this thread to a new network without a route out. Its new threads and processes inherit that."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as original:
        if libc.unshare(_CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot create a network namespace; run this as root")
        try:
            _ip("link set lo up")
            _ip("link add hosts address 02:00:00:00:01:00 up type bridge")
            _ip(f"address add {WORKSTATION_ADDRESS}/24 dev hosts")
            yield
        finally:
            if libc.setns(original.fileno(), _CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), "cannot return to the original network")


@contextmanager
def booted_host(root: Path, number: int, binds: Mapping[Path, str] | None = None) -> Iterator[SystemdHost]:
    """Boot a temporary copy of ``root`` at 10.0.0.NUMBER, from 1 to 99, inside ``private_network``.

    ``binds`` maps directories of this machine to their paths on the host.
    """
    with tempfile.TemporaryDirectory(prefix="tercet-host-", dir="/var/tmp") as directory:
        host = SystemdHost(Path(directory) / "root", number, binds)
        copy_root(root, host.root)
        (host.root / "etc/hostname").write_text(f"{host.name}\n")
        (host.root / "etc/machine-id").write_text(f"{number:032x}\n")
        (host.root / "etc/resolv.conf").write_text("")
        for unit in _MASKED_UNITS:
            (host.root / "etc/systemd/system" / unit).symlink_to("/dev/null")
        try:
            host.boot()
            host.wait_until_booted()
            yield host
        finally:
            host.kill()


class SystemdHost:
    """A host of ``booted_host``. The caller can use its files below ``root``, except for its mounts."""

    def __init__(self, root: Path, number: int, binds: Mapping[Path, str] | None) -> None:
        self.root = root
        self.name = f"host{number}"
        self.address = f"10.0.0.{number}"
        self._mac_address = f"02:00:00:00:00:{number:02}"
        self._binds = binds
        self._cgroups: list[Path] = []
        self._process: subprocess.Popen[bytes] | None = None  # the parent of systemd
        self._systemd_pid = 0

    def command(self, script: str) -> list[str]:
        """Return a command that runs a Bash script on the host, as root."""
        join = _join_command(list(_cgroups_of(self._systemd_pid).values()))
        enter = ("nsenter", "--all", f"--target={self._systemd_pid}")
        variables = (f"{name}={value}" for name, value in ENVIRONMENT.items())
        return [*join, *RESTRICTED, *enter, "/usr/bin/env", "-i", *variables, *BASH, script]

    def run(self, script: str, *, check: bool = True, seconds: float = _WAIT_SECONDS) -> str:
        """Run a Bash script on the host, and return its standard output."""
        done = subprocess.run(
            self.command(script), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=seconds
        )
        if check and done.returncode:
            raise AssertionError(
                f"{self.name}: status {done.returncode}: {script}\n{done.stdout}{done.stderr}"
            )
        return done.stdout

    def boot(self, *, with_address: bool = True) -> None:
        """Start systemd, and return once it accepts commands. Its units may still be starting."""
        self._create_cgroups()
        enter = ("unshare", "--net", "--cgroup", *enter_command(self.root, self._binds))
        init = "echo ready; read; exec /sbin/init &> /dev/null < /dev/null"  # waits for its network
        self._process = process = subprocess.Popen(
            [*_join_command(self._cgroups), *enter, *BASH, init],
            env=ENVIRONMENT | {"container": "test-host"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert process.stdin and process.stdout
        with process.stdin, process.stdout:
            assert process.stdout.readline(), f"cannot create the namespaces and mounts of {self.name}"
            self._systemd_pid = int(subprocess.check_output(["pgrep", "--parent", str(process.pid)]))
            peer = f"name eth0 address {self._mac_address} netns {self._systemd_pid}"
            _ip(f"link add host{self._systemd_pid} master hosts up type veth peer {peer}")
            self.run("ip link set eth0 up")
            if with_address:
                self.add_address()
            process.stdin.write(b"\n")
        wait_until(
            "systemd has started", Path(f"/proc/{self._systemd_pid}/root", "run/systemd/private").exists
        )

    def add_address(self) -> None:
        self.run(f"ip address add {self.address}/24 dev eth0; ip route add default via {WORKSTATION_ADDRESS}")

    def wait_until_booted(self) -> None:
        """Wait until systemd has finished the jobs of the boot, even if units have failed."""
        state = self.run("systemctl is-system-running --wait", check=False).strip()
        assert state in ("running", "degraded"), f"{self.name} has not booted: {state}"

    def shut_down(self) -> None:
        """Let systemd stop all units and exit."""
        assert self._process
        os.kill(self._systemd_pid, signal.SIGRTMIN + 4)  # starts poweroff.target
        self._process.wait(_WAIT_SECONDS)
        self.kill()

    def reboot(self, *, with_address: bool = True) -> None:
        self.shut_down()
        self.boot(with_address=with_address)
        self.wait_until_booted()

    def kill(self) -> None:
        """End all processes at once. Unlike a power cut, this loses no unsynced data."""
        if self._process:
            self._process.kill()
            self._process.wait()
            self._process = None
        wait_until(f"the cgroups of {self.name} are empty", lambda: all(map(_remove_cgroup, self._cgroups)))
        self._cgroups.clear()

    def _create_cgroups(self) -> None:
        for controllers, own in _cgroups_of(os.getpid()).items():
            # With cgroup v2, a cgroup that has processes cannot give controllers to its children.
            parent = own if controllers else _hierarchy(controllers)
            cgroup = parent / self.root.parent.name
            cgroup.mkdir()
            self._cgroups.append(cgroup)
            if "cpuset" in controllers:
                for setting in ("cpuset.cpus", "cpuset.mems"):
                    (cgroup / setting).write_text((parent / setting).read_text())


def _ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], env=ENVIRONMENT, check=True)


def _hierarchy(controllers: str) -> Path:
    """Return the mount point for a list of controllers in /proc/PID/cgroup. It is empty for cgroup v2."""
    if not controllers and (_CGROUPS / "cgroup.procs").exists():
        return _CGROUPS
    return _CGROUPS / (controllers.removeprefix("name=") or "unified")


def _cgroups_of(pid: int) -> dict[str, Path]:
    """Return the cgroup of a process in each mounted hierarchy, by its controllers."""
    rows = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    return {
        controllers: _hierarchy(controllers) / path.lstrip("/")
        for _, controllers, path in rows
        if _hierarchy(controllers).exists()
    }


def _join_command(cgroups: list[Path]) -> list[str]:
    """Return a command prefix that moves the command into cgroups."""
    script = 'while [ "$1" != -- ]; do echo $$ > "$1/cgroup.procs"; shift; done; shift; exec "$@"'
    return ["sh", "-ec", script, "sh", *map(str, cgroups), "--"]


def _remove_cgroup(cgroup: Path) -> bool:
    """Remove a cgroup and its descendants. Return False if one still has processes."""
    try:
        for directory, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(directory)
    except OSError:
        return False
    return True
