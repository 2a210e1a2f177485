"""Install earlier builds of Tercet from the Git history."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

#: The latest release, 0.3. This build shares a cluster only with it.
BASELINE = "a665b420"
#: For each kind of stored file and each version of its format, the oldest commit whose files must open.
OLDEST_COMMITS = {
    ("data", 6): "7e2ca699",
    ("backup", 4): "28a897c4",
    ("backup", 5): "420bfedc",
    ("backup", 6): "7e2ca699",
    ("export", 1): "7e2ca699",
    ("trace", 2): "b087b62d",
    ("history", 1): "b087b62d",
}


def install_build(commit: str, directory: Path, requirement: str = ".", *others: str) -> Path:
    """Install a commit with its own pinned dependencies below ``directory``, and return its interpreter."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
    assert archive.returncode == 0, f"this needs a full clone that has {commit}: {archive.stderr.decode()}"
    source = directory / "source"
    source.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=source, check=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "venv"], check=True)
    python = directory / "venv/bin/python"
    pip = [sys.executable, "-m", "pip", "--python", str(python), "--quiet", "--disable-pip-version-check"]
    subprocess.run(
        [*pip, "install", "--no-compile", "-c", "constraints.txt", requirement, *others],
        cwd=source,
        check=True,
    )
    return python
