"""Run a console block of a page, and wait for the output that it shows."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.e2e.processes import CTL_TIMEOUT_ENV, TIMEOUT, Cluster, environment, wait_until


def run_console_block(lines: list[str], cluster: Cluster, directory: Path) -> None:
    """Run the commands of a console block and wait until all shown lines have been printed.

    Each command writes to a separate file, because unbuffered programs would interleave within lines.
    """
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    overrides = {"PATH": path, "ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": cluster.endpoints}
    variables = environment() | CTL_TIMEOUT_ENV | overrides
    commands = [line[2:] for line in lines if line.startswith("$ ")]
    output_files = [directory / f"screen-{number}" for number in range(len(commands))]
    shown = {line for line in lines if not line.startswith("$ ")}
    running = []

    def output_lines() -> list[str]:
        return [
            line
            for output_file in output_files
            if output_file.exists()
            for line in output_file.read_text().splitlines()
        ]

    try:
        for command, output_file in zip(commands, output_files, strict=True):
            with open(output_file, "wb") as out:
                process = subprocess.Popen(
                    command.removesuffix("&"),
                    shell=True,
                    cwd=directory,
                    env=variables,
                    stdout=out,
                    stderr=out,
                    start_new_session=True,
                )
            running.append(process)
            if not command.endswith("&"):
                assert process.wait(TIMEOUT) == 0, output_lines()
        wait_until(lambda: f"{shown} in {output_lines()}", lambda: shown <= set(output_lines()))
    finally:
        for process in running:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
