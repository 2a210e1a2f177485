"""Run the commands of a guide in one shell, and compare their output with the guide."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.e2e.processes import CTL_TIMEOUT_ENV

END_MARKER = "\x01end of a command\x01"
#: Timeout per command, in seconds. A command that waits for a dead member would otherwise hang.
COMMAND_TIMEOUT = 600.0
#: Use a private network namespace if the host allows it, because the documented ports may be in use.
UNSHARE = ("unshare", "--net", "--map-root-user", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


@dataclass
class Command:
    """A command, possibly of several lines, and its expected output."""

    text: str
    shown: list[str] = field(default_factory=list)

    @property
    def status(self) -> int:
        return next((int(line.split()[-1]) for line in self.shown if line.startswith("exit status ")), 0)


def sections(page: str) -> dict[str, list[Command]]:
    """Return the commands by heading. Commands before the first heading have the key ``""``."""
    found: dict[str, list[Command]] = {}
    for part in re.split(r"^## ", f"\n{page}", flags=re.MULTILINE):
        commands: list[Command] = []
        for block in re.findall(r"^```console\n(.*?)^```", part, re.DOTALL | re.MULTILINE):
            for line in block.splitlines():
                if line.startswith("$ "):
                    commands.append(Command(line[2:]))
                elif line.startswith("> "):
                    commands[-1].text += f"\n{line[2:]}"
                else:
                    commands[-1].shown.append(line)
        found[part.partition("\n")[0] if found else ""] = commands
    return found


class Shell:
    """One bash process that runs all commands. Its children are killed with it."""

    def __init__(self, directory: Path, *, own_network: bool = True) -> None:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        clean = {name: value for name, value in os.environ.items() if not name.startswith("ETCD")}
        can_unshare = subprocess.run([*UNSHARE, "true"], capture_output=True).returncode == 0
        unshare = UNSHARE if own_network and can_unshare else ()
        self.process = subprocess.Popen(
            [*unshare, "bash"], cwd=directory, env={**clean, **CTL_TIMEOUT_ENV, "PATH": path}, text=True,
            start_new_session=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def run(self, text: str) -> tuple[int, list[str]]:
        """Run a command; return its exit status and output lines."""
        assert self.process.stdin is not None and self.process.stdout is not None
        # Without the redirection, a command such as ssh would consume the shell's next line.
        self.process.stdin.write(f"{{ {text}\n}} < /dev/null\nprintf '\\n%s %s\\n' '{END_MARKER}' $?\n")
        self.process.stdin.flush()
        lines: list[str] = []
        watchdog = threading.Timer(COMMAND_TIMEOUT, self.kill)
        watchdog.start()
        try:
            for line in self.process.stdout:
                if line.startswith(END_MARKER):
                    return int(line.split()[-1]), lines
                lines.append(" ".join(line.split()))
        finally:
            watchdog.cancel()
        raise AssertionError(f"the shell exited or timed out:\n{lines}")

    def kill(self) -> None:
        """Kill the shell and its process group."""
        os.killpg(self.process.pid, signal.SIGKILL)

    def close(self) -> None:
        """Kill the process group, wait for the shell, and close its pipes."""
        self.kill()
        self.process.communicate()


def output_pattern(line: str) -> str:
    """Convert a line of expected output to a regular expression."""
    return ".*".join(re.escape(" ".join(part.split())) for part in line.split("..."))


def run_commands(commands: list[Command], shell: Shell) -> None:
    for command in commands:
        status, lines = shell.run(command.text)
        output = "\n".join(lines)
        assert status == command.status, f"{command.text}\nexited with status {status}:\n{output}"
        for line in command.shown:
            if not line.startswith("exit status "):
                found = [one for one in lines if re.search(output_pattern(line), one)]
                assert found, f"{command.text}\ndid not print {line!r}; output:\n{output}"


def run_page(page: str, directory: Path) -> None:
    """Run all commands of a page in one shell, and then kill what they have left running."""
    with closing(Shell(directory)) as shell:
        for commands in sections(page).values():
            run_commands(commands, shell)
