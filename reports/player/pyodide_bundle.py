"""The shipped core for a browser: one script with Python itself, msgspec and our modules as they stand.

Python for browsers is Pyodide, from npm; PyPI has msgspec compiled for it. Both are fetched once by ``npm``
and ``pip`` and kept. A page loads the script when somebody first asks "what if?" (``player/core.js``).
"""

from __future__ import annotations

import base64
import gzip
import io
import json
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from importlib import resources
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

__all__ = ["PyodideMissing", "core_script", "fetch_parts", "our_modules"]

PYODIDE: Final = "314.0.8"
MSGSPEC: Final = "0.23.0"  # the first compiled for this Pyodide
_FILES: Final = (
    "pyodide.js", "pyodide.asm.mjs", "pyodide.asm.wasm", "python_stdlib.zip", "pyodide-lock.json",
)  # fmt: skip
_TAGS: Final = ("pyemscripten_2026_0_wasm32", "3.14", "cp", "cp314")

#: What "what if?" needs of each package; packages not named here become empty ones.
_MODULES: Final = {
    "core": ("errors.py", "suggest.py", "trace.py"),
    "core/raft": ("*.py",),
    "sim/checkers": ("invariants.py",),
    "sim/model/lab": ("__init__.py",),
    "sim/model/transcript": ("*.py",),
    "sim/model/exhaustive": ("scope.py",),
    "jepsen_like/mutations": ("mutation.py", "raft_*.py"),
    "reports": ("ablations.py", "i18n.py"),
    "reports/player": ("what_if.py",),
    "reports/trace": ("describe.py", "entry_labels.py", "notes.py", "view.py"),
}


class PyodideMissing(Exception):
    """Pyodide or msgspec could not be fetched; the message says what to do. What is there already stays."""


def fetch_parts(folder: Path) -> None:
    """Fetch Pyodide and msgspec into ``folder``, unless they are there.

    Raises:
        NoParts: a program or the network is missing.
    """
    if all((folder / name).is_file() for name in (*_FILES, "msgspec.whl")):
        return
    folder.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory() as temporary:
        place = Path(temporary)
        _run(
            "npm", "pack", "--loglevel=error", "--fetch-retries=1", "--fetch-timeout=20000",
            "--pack-destination", temporary, f"pyodide@{PYODIDE}",
        )  # fmt: skip
        system, version, implementation, abi = _TAGS
        _run(
            sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--retries=1",
            "--no-deps", "--only-binary=:all:", "--dest", temporary, "--platform", system,
            "--python-version", version, "--implementation", implementation, "--abi", abi,
            f"msgspec=={MSGSPEC}",
        )  # fmt: skip
        with tarfile.open(next(place.glob("pyodide-*.tgz"))) as archive:
            for name in _FILES:
                member = archive.extractfile(f"package/{name}")
                assert member is not None
                (folder / name).write_bytes(member.read())
        (folder / "msgspec.whl").write_bytes(next(place.glob("msgspec-*.whl")).read_bytes())


def _run(*command: str) -> None:
    try:
        subprocess.run(command, check=True, capture_output=True, text=True, timeout=600)
    except FileNotFoundError:
        raise PyodideMissing(f"{command[0]} is not installed, and it fetches Python for browsers") from None
    except subprocess.TimeoutExpired:
        raise PyodideMissing(f"{command[0]} takes too long") from None
    except subprocess.CalledProcessError as problem:
        said = (problem.stderr or problem.stdout).strip().splitlines() or ["it does not say why"]
        reason = next((line for line in said if "network" in line or "code" in line), said[-1])
        raise PyodideMissing(f"{Path(command[0]).name} cannot fetch Python for browsers: {reason}") from None


def core_script(folder: Path) -> str:
    """The script that a page loads: all parts compressed, in base64, from where ``fetch_parts`` put them."""
    parts = {name: (folder / name).read_bytes() for name in (*_FILES, "msgspec.whl")}
    parts["tercet.zip"] = our_modules()
    packed = {name: gzip.compress(data, 9, mtime=0) for name, data in parts.items()}
    texts = {name: base64.b64encode(data).decode() for name, data in packed.items()}
    return f"window.tercetCore = {json.dumps(texts)};\n"


def our_modules() -> bytes:
    """Our modules that "what if?" needs, as a zip file to import from. They need msgspec and nothing else."""
    target = io.BytesIO()
    with zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in sorted(_sources().items()):
            archive.writestr(zipfile.ZipInfo(f"tercet/{name}"), data)
    return target.getvalue()


def _sources() -> dict[str, bytes]:
    found = {"__init__.py": b""}
    for package, patterns in _MODULES.items():
        parts = package.split("/")
        for depth in range(1, len(parts) + 1):
            found.setdefault(f"{'/'.join(parts[:depth])}/__init__.py", b"")
        for name, data in _files(package, patterns):
            found[f"{package}/{name}"] = data
    return found


def _files(package: str, patterns: tuple[str, ...]) -> Iterator[tuple[str, bytes]]:
    for file in resources.files(f"tercet.{package.replace('/', '.')}").iterdir():
        if any(Path(file.name).match(pattern) for pattern in patterns):
            yield file.name, file.read_bytes()


if __name__ == "__main__":
    fetch_parts(Path(sys.argv[1]))
