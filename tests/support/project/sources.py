"""The product's packages, and the files of the project."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from pathspec import GitIgnoreSpec

from tests.support.paths import ROOT

PACKAGES = ("core", "jepsen_like", "net", "reports", "sim")


def python_files(package: str) -> list[Path]:
    return sorted(p for p in (ROOT / package).rglob("*.py") if not p.name.endswith("_pb2.py"))


def project_files() -> list[Path]:
    """Return the regular files that ``.gitignore`` does not exclude. It does not need Git."""
    ignored = GitIgnoreSpec.from_lines([".git", *(ROOT / ".gitignore").read_text().splitlines()])

    def files_in(directory: Path) -> Iterator[Path]:
        for path in directory.iterdir():
            name = path.relative_to(ROOT).as_posix() + ("/" if path.is_dir() else "")
            if path.is_symlink() or ignored.match_file(name):
                continue
            if path.is_file():
                yield path
            elif path.is_dir() and not (path / "pyvenv.cfg").exists():  # `make VENV=...` accepts any name
                yield from files_in(path)

    return sorted(files_in(ROOT))
