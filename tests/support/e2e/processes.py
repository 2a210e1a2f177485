"""Run members as real processes, for tests that need SIGKILL, real ports or third-party clients."""

from __future__ import annotations

import atexit
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from tercet.jepsen_like.real.port_reservation import HOST, hold_port
from tercet.net.real.launch import TERCET, member_flags, spawn
from tercet.net.real.launch import environment as environment

#: Default timeout in seconds. It is generous so that results do not depend on the speed of the host.
TIMEOUT = 90.0
#: The command lines of tercetctl and tercetutl.
CTL = [sys.executable, "-m", "tercet.net.cli.ctl"]
UTL = [sys.executable, "-c", "from tercet.net.cli.ctl.main import etcdutl; etcdutl()"]
#: Timeouts for etcdctl and tercetctl, whose defaults are only 2 s and 5 s.
CTL_TIMEOUT_FLAGS = ("--dial-timeout=60s", "--command-timeout=60s")
#: The same timeouts as environment variables. Passing both a flag and its variable is an error.
CTL_TIMEOUT_ENV = {"ETCDCTL_DIAL_TIMEOUT": "60s", "ETCDCTL_COMMAND_TIMEOUT": "60s"}

_MAX_RESERVED = 200
#: Sockets that reserve the ports of ``free_ports``, so that the kernel does not assign them elsewhere.
_reserved: deque[socket.socket] = deque()


def free_ports(count: int) -> list[int]:
    """Return unused ports and reserve them for a while.

    A bound socket reserves each port. A server that sets SO_REUSEADDR, as all in these tests do, can still
    bind it.
    """
    return [reserve_port(0) for _ in range(count)]


def reserve_port(port: int) -> int:
    """Reserve a port (0 for any) until it is evicted and return it. Raise ``OSError`` if it is in use."""
    _reserved.append(hold_port(port))
    while len(_reserved) > _MAX_RESERVED:
        _reserved.popleft().close()
    return int(_reserved[-1].getsockname()[1])


@atexit.register
def _release_ports() -> None:
    while _reserved:
        _reserved.pop().close()


def wait_until(what: str | Callable[[], str], condition: Callable[[], Any], seconds: float = TIMEOUT) -> Any:
    """Poll ``condition`` and return its first truthy result. On timeout, fail with ``what``."""
    deadline = time.monotonic() + seconds
    while True:
        found = condition()
        if found:
            return found
        if time.monotonic() > deadline:
            raise AssertionError(
                f"timed out after {seconds} s waiting for: {what if isinstance(what, str) else what()}"
            )
        time.sleep(0.05)


def set_failpoint(port: int, name: str, terms: str = "panic") -> None:
    """Set a failpoint through the ``GOFAIL_HTTP`` port. At ``panic``, the member exits with status 2."""
    request = urllib.request.Request(f"http://{HOST}:{port}/{name}", data=terms.encode(), method="PUT")
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        assert response.status == 204


class Member:
    """One member: its command line and, once started, its process."""

    def __init__(
        self, name: str, client_port: int, peer_port: int, directory: Path, arguments: Sequence[str]
    ):
        self.name = name
        self.client_port = client_port
        self.peer_port = peer_port
        self.data_dir = directory / name
        self.log_path = directory / f"{name}.log"
        self.arguments = list(arguments)
        self.program = list(TERCET)
        self.process: subprocess.Popen[bytes] | None = None
        self.tls: ssl.SSLContext | None = None  # for the test's requests; None means plain HTTP

    @property
    def endpoint(self) -> str:
        return f"{HOST}:{self.client_port}"

    @property
    def log(self) -> str:
        return self.log_path.read_text()

    def start(self) -> None:
        assert self.process is None or self.process.poll() is not None
        self.process = spawn([*self.program, *self.arguments], self.log_path, environment())

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send a signal, wait for the process to exit, and return its exit status."""
        assert self.process is not None
        self.process.send_signal(number)
        return self.process.wait(TIMEOUT)

    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def http(self, path: str, body: dict[str, Any] | None = None, timeout: float = 30.0) -> Any:
        """Send a GET, or a POST if ``body`` is given. Return the JSON response, or None on failure."""
        data = None if body is None else json.dumps(body).encode()
        scheme = "http" if self.tls is None else "https"
        request = urllib.request.Request(f"{scheme}://{self.endpoint}{path}", data=data)
        try:
            with urllib.request.urlopen(request, timeout=timeout, context=self.tls) as response:
                return json.loads(response.read())
        except urllib.error.HTTPError as error:
            error.close()  # Python 3.14 warns about an error response that is left open
            return None
        except (OSError, urllib.error.URLError, ValueError):
            return None

    def healthy(self) -> bool:
        found = self.http("/health")
        return bool(found) and found["health"] == "true"

    def knows_version(self) -> bool:
        """Return whether the member has applied the cluster's etcd version."""
        found = self.http("/version")
        return bool(found) and found["etcdcluster"] != "not_decided"

    def apply_versions(self) -> tuple[int, ...]:
        """Return the active and the newest supported apply version; (0, 0) for etcd, which has neither."""
        url = f"{'http' if self.tls is None else 'https'}://{self.endpoint}/metrics"
        with urllib.request.urlopen(url, timeout=TIMEOUT, context=self.tls) as response:
            found = re.findall(rb"^tercet_apply_version(_supported_max)? (\d+)", response.read(), re.M)
        return tuple(int(value) for _, value in sorted(found)) or (0, 0)

    def status(self) -> dict[str, Any]:
        found = self.http("/v3/maintenance/status", {})
        assert found is not None, f"{self.name} did not respond"
        return dict(found)


class Cluster:
    """A cluster of member processes. As a context manager, it starts them and kills them on exit."""

    def __init__(
        self,
        directory: Path,
        size: int = 1,
        *,
        token: str = "e2e",
        flags: Sequence[str] = (),
        peer_scheme: str = "http",
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        ports = free_ports(2 * size)
        names = [f"n{number + 1}" for number in range(size)]
        peer_urls = {n: f"{peer_scheme}://{HOST}:{p}" for n, p in zip(names, ports[size:], strict=True)}
        self.members = []
        for name, client, peer in zip(names, ports[:size], ports[size:], strict=True):
            client_url = f"{'http' if tls is None else 'https'}://{HOST}:{client}"
            identity = member_flags(name, directory / name, client_url, peer_urls[name], peer_urls, token)
            self.members.append(Member(name, client, peer, directory, [*identity, *flags]))
            self.members[-1].tls = tls

    def __enter__(self) -> Cluster:
        for member in self.members:
            member.start()
        try:
            self.wait_healthy()
            for member in self.members:  # after this, only requests add entries to the log
                wait_until("the apply version is active", lambda m=member: len(set(m.apply_versions())) == 1)
        except BaseException:
            self.kill_all()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if "COVERAGE_PROCESS_CONFIG" in os.environ:  # a killed member would not save its measurement
            for member in filter(Member.running, self.members):
                with suppress(subprocess.TimeoutExpired):
                    member.stop()
        self.kill_all()

    def kill_all(self) -> None:
        for member in self.members:
            if member.process is not None and member.process.poll() is None:
                member.process.kill()
                member.process.wait()

    def wait_healthy(self, members: Sequence[Member] | None = None) -> None:
        for member in members or self.members:
            wait_until(f"{member.name} is healthy or exits", lambda m=member: m.healthy() or not m.running())
            assert member.running(), f"{member.name} exited:\n{member.log}"
            wait_until(f"{member.name} knows the cluster's version", member.knows_version)

    @property
    def endpoints(self) -> str:
        return ",".join(member.endpoint for member in self.members)

    def leader(self) -> Member:
        """Wait until the running members agree on a leader, and return it."""

        def agreed() -> Member | None:
            found = {}
            for member in self.members:
                if member.running():
                    status = (member.http("/debug/vars") or {}).get("raft.status")  # Status may need a login
                    if status is None or status["lead"] == "0":
                        return None
                    found[status["id"]] = (member, status["lead"])
            leaders = {leader for _, leader in found.values()}
            return found[leaders.pop()][0] if len(leaders) == 1 and leaders <= found.keys() else None

        return wait_until("the members agree on a leader", agreed)  # type: ignore[no-any-return]

    def etcdctl(self, *args: str, check: bool = True, stdin: str = "", timeout: float = TIMEOUT) -> str:
        """Run etcdctl against all members, or the endpoints in ``args``, and return its stdout.

        With ``check=False``, ignore the exit status and append stderr.
        """
        endpoint_flags = (
            () if "--endpoints" in args else ("--endpoints", self.endpoints)
        )  # repeated flags accumulate
        done = subprocess.run(
            ["etcdctl", *CTL_TIMEOUT_FLAGS, *endpoint_flags, *args],
            input=stdin, capture_output=True, text=True, timeout=timeout,
            env=environment() | {"ETCDCTL_API": "3"},
        )  # fmt: skip
        if check:
            assert done.returncode == 0, f"etcdctl {args}: {done.returncode} {done.stdout} {done.stderr}"
        return done.stdout if check else done.stdout + done.stderr
