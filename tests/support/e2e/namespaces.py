"""Hosts with a network namespace each, on a bridge in an outer namespace that has no route out.

The test's own process stays outside, so it reaches the hosts only through the programs that it runs on them.
The namespaces have no names, and end with their last process.
"""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from tercet.net.common.portable import parent_death_prefix
from tercet.net.real.launch import spawn

from .processes import TIMEOUT, environment, wait_until
from tests.support.plugins.software import missing_program

needs_namespaces = pytest.mark.needs("ip", "unshare", "nsenter")


class Outcome(NamedTuple):
    status: int
    output: str  # with the standard error


class Process:
    """A program that was started on a host."""

    def __init__(self, popen: subprocess.Popen[bytes], log_path: Path, network: Network) -> None:
        self.popen = popen
        self._log_path = log_path
        self._network = network

    @property
    def output(self) -> str:
        return self._log_path.read_text(errors="replace")

    def running(self) -> bool:
        self._network.record_command_lines()
        return self.popen.poll() is None

    def expect(self, *texts: str, after: int = 0) -> None:
        """Wait until one line, beyond the first ``after`` characters of the output, has all of the texts."""

        def is_shown() -> bool:
            was_running = self.running()
            lines = self.output[after:].splitlines()
            found = any(all(text in line for text in texts) for line in lines)
            assert found or was_running, f"exited without {texts}: {self._describe()}"
            return found

        wait_until(lambda: f"{texts} from {self._describe()}", is_shown)

    def wait(self) -> Outcome:
        wait_until(lambda: f"the exit of {self._describe()}", lambda: not self.running())
        return Outcome(self.popen.returncode, self.output)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        self.popen.send_signal(number)
        return self.wait().status

    def _describe(self) -> str:
        return f"{self._log_path}\n{self.output[-3000:]}"


class Host:
    """A network namespace with one address, and a directory that is also its home and its ``TMPDIR``."""

    def __init__(self, network: Network, name: str, address: str, pid: int) -> None:
        self.name = name
        self.address = address
        self.directory = network.directory / name
        self.directory.mkdir()
        self._network = network
        self._pid = pid
        self._numbers = itertools.count(1)

    def start(self, *command: object, variables: Mapping[str, str] | None = None) -> Process:
        """Start a program in the host's directory. Its output goes to a new file there."""
        log_path = self.directory / f"{next(self._numbers)}.out"
        own = {"HOME": str(self.directory), "TMPDIR": str(self.directory), "PYTHONUNBUFFERED": "1"}
        inherited = {key: value for key, value in environment().items() if not key.lower().endswith("_proxy")}
        argv = [
            *_enter(self._pid),
            f"--wd={self.directory}",
            *parent_death_prefix("KILL"),
            *map(str, command),
        ]
        popen = spawn(argv, log_path, {**inherited, **own, **(variables or {})}, new_session=True)
        self._network.adopt(popen)
        return Process(popen, log_path, self._network)


class Network:
    """The bridge and its hosts. Create it with ``bridged_network``.

    Attributes:
        command_lines: Those that the process list has shown on the hosts, whenever a test waited.
    """

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.directory = directory
        self.command_lines: set[bytes] = set()
        self._cleanup = cleanup
        self._namespaces: set[str] = set()
        self._pid = self._hold("unshare", "--map-root-user", "--net")
        _ip(self._pid, "link add hosts up type bridge")

    def add_host(self, name: str) -> Host:
        """Add a host. The first has the address 10.0.0.1, the second 10.0.0.2, and so on."""
        pid = self._hold(*_enter(self._pid), "unshare", "--net")
        self._namespaces.add(os.readlink(f"/proc/{pid}/ns/net"))
        number = len(self._namespaces)
        address = f"10.0.0.{number}"
        _ip(self._pid, f"link add host{number} master hosts up type veth peer name eth0 netns {pid}")
        _ip(pid, "link set lo up", f"address add {address}/24 dev eth0", "link set eth0 up")
        return Host(self, name, address, pid)

    def adopt(self, popen: subprocess.Popen[bytes]) -> None:
        """Kill the leader of a process group, with its group, if it outlasts the network."""

        def kill() -> None:
            if popen.poll() is None:
                os.killpg(popen.pid, signal.SIGKILL)
                popen.wait(TIMEOUT)

        self._cleanup.callback(kill)

    def record_command_lines(self) -> None:
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):  # it has exited, or is another user's
                if os.readlink(f"/proc/{pid}/ns/net") in self._namespaces:
                    self.command_lines.add(Path(f"/proc/{pid}/cmdline").read_bytes())

    def _hold(self, *unshare: str) -> int:
        """Return the ID of a process that keeps new namespaces alive until its input is closed."""
        pipe = subprocess.PIPE
        holder = subprocess.Popen([*unshare, "sh", "-c", "echo; read line"], stdin=pipe, stdout=pipe)
        self._cleanup.enter_context(holder)
        assert holder.stdout is not None
        if not holder.stdout.readline():
            missing_program("this host does not allow a network namespace")
        return holder.pid


@contextmanager
def bridged_network(directory: Path) -> Iterator[Network]:
    """Yield a network without hosts. Afterward, kill what still runs on it."""
    with ExitStack() as cleanup:
        yield Network(directory, cleanup)


def _enter(pid: int) -> Sequence[str]:
    return ("nsenter", f"--target={pid}", "--user", "--net", "--preserve-credentials")


def _ip(pid: int, *commands: str) -> None:
    script = "\n".join(commands)
    subprocess.run([*_enter(pid), "ip", "-batch", "-"], input=script, text=True, check=True, timeout=TIMEOUT)
