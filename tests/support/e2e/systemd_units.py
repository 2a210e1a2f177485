"""Read the units of ``packaging/``, and run the commands of the backup unit without its user and sandbox."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path


def settings_of(unit: Path) -> list[tuple[str, str]]:
    """Return the settings of a unit in order. A name may occur more than once."""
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
        "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
        "ETCDCTL_ENDPOINTS": endpoint, "ETCDCTL_DIAL_TIMEOUT": "60s",
        "STATE_DIRECTORY": str(directory), "CACHE_DIRECTORY": str(directory),
    }  # fmt: skip
    return run_oneshot(Path(__file__).parents[3] / "packaging" / "tercet-backup.service", variables)
