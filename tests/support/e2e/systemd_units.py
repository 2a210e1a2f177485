"""Run the units of ``packaging/`` without systemd. As a script, this stands in for ``systemctl``.

It follows a unit's environment, directories, commands and readiness notification, but not its user, sandbox,
timeouts or automatic restarts. It imports only the standard library, so that it starts quickly.
"""

from __future__ import annotations

import os
import select
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

UNITS = Path("/etc/systemd/system")
STATE = Path("/var/lib/systemd")


def settings_of(unit: Path) -> list[tuple[str, str]]:
    """Return the settings of a unit or an environment file in order. A name may occur more than once."""
    lines = [line.partition("=") for line in unit.read_text().splitlines() if not line.startswith("#")]
    return [(name, value) for name, equals, value in lines if equals]


def run_oneshot(unit: Path, variables: dict[str, str]) -> bool:
    """Run a unit's commands up to the first failure, then its cleanup. Return whether they succeeded."""

    def run(*names: str) -> bool:
        commands = [
            shlex.split(value.replace("%%", "%")) for name, value in settings_of(unit) if name in names
        ]
        return all(subprocess.run(command, env=variables).returncode == 0 for command in commands)

    succeeded = run("ExecStart", "ExecStartPost")
    return run("ExecStopPost") and succeeded


def run_backup(endpoint: str, directory: Path) -> bool:
    """Run the backup unit with all its files in ``directory``, and return whether it succeeded."""
    variables = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "ETCDCTL_ENDPOINTS": endpoint, "ETCDCTL_DIAL_TIMEOUT": "60s",
        "STATE_DIRECTORY": str(directory), "CACHE_DIRECTORY": str(directory),
    }  # fmt: skip
    return run_oneshot(Path(__file__).parents[3] / "packaging" / "tercet-backup.service", variables)


def start(unit: Path) -> bool:
    """Start an installed unit and wait until it is ready. Return whether it succeeded."""
    settings = settings_of(unit)
    if unit.suffix == ".timer":
        return unit.with_suffix(".service").exists()
    variables = {"PATH": os.environ["PATH"]} | dict(
        v.split("=", 1) for n, v in settings if n == "Environment"
    )
    for name, value in settings:
        if name == "EnvironmentFile":
            variables.update(settings_of(Path(value.removeprefix("-"))))
        elif parent := {"StateDirectory": "/var/lib", "CacheDirectory": "/var/cache"}.get(name):
            Path(parent, value).mkdir(parents=True, exist_ok=True)
            variables[name.upper().replace("DIR", "_DIR")] = f"{parent}/{value}"
    if ("Type", "oneshot") in settings:
        return run_oneshot(unit, variables)
    log = STATE / f"{unit.stem}.log"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications, log.open("ab") as output:
        notifications.bind(f"\0{unit.name}")
        notifications.settimeout(0.2)
        process = subprocess.Popen(
            shlex.split(dict(settings)["ExecStart"]), env=variables | {"NOTIFY_SOCKET": f"@{unit.name}"},
            stdin=subprocess.DEVNULL, stdout=output, stderr=output,
        )  # fmt: skip
        (STATE / f"{unit.stem}.pid").write_text(str(process.pid))
        deadline = time.monotonic() + 120
        while process.poll() is None and time.monotonic() < deadline:
            try:
                if b"READY=1" in notifications.recv(4096):
                    return True
            except TimeoutError:
                continue
    print(log.read_text())
    return False


def stop(unit: Path) -> bool:
    """Send SIGTERM to a unit's process, and wait until it has exited."""
    process = os.pidfd_open(int((STATE / f"{unit.stem}.pid").read_text()))
    signal.pidfd_send_signal(process, signal.SIGTERM)
    return bool(select.select([process], [], [], 120)[0])


def systemctl(*arguments: str) -> bool:
    match arguments:
        case ["daemon-reload"]:
            STATE.mkdir(exist_ok=True)
            return True
        case ["enable", "--now", name] | ["start", name] | ["stop", name]:
            unit = UNITS / (name if "." in name else f"{name}.service")
            return stop(unit) if arguments[0] == "stop" else start(unit)
        case ["restart", name]:
            return systemctl("stop", name) and systemctl("start", name)
    raise SystemExit(f"not supported: systemctl {shlex.join(arguments)}")


if __name__ == "__main__":
    sys.exit(not systemctl(*sys.argv[1:]))
