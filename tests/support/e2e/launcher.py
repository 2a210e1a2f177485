"""Run ``tercet cluster`` as a real process."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tercet.net.cli.cluster.layout import lay_out

from .processes import (
    TIMEOUT,
    environment,
    free_ports,
    reserve_port,
    wait_until,
)


class Launcher:
    """A ``tercet cluster`` process and its output."""

    def __init__(self, directory: Path, port: int) -> None:
        self.out = directory / "out"
        with open(self.out, "ab") as out:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "tercet", "cluster", "--port", str(port), "--port-step", "10"],
                cwd=directory, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=environment(),
            )  # fmt: skip

    @property
    def text(self) -> str:
        return self.out.read_text()

    def stop(self) -> int:
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(TIMEOUT)


@pytest.fixture
def port() -> int:
    """Return a first client port for which all client and peer ports of the cluster are free."""

    def found() -> int | None:
        (first,) = free_ports(1)
        wanted = lay_out(Path("x"), first_client_port=first, step=10)
        ports = [port for plan in wanted for port in plan.ports]
        try:
            for port in ports:
                if port != first:
                    reserve_port(port)
        except (OSError, OverflowError):
            return None
        return first

    return int(wait_until("six free ports", found))
