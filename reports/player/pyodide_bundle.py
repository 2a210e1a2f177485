"""Bundle the Raft core for browsers: one script with Pyodide, msgspec and the unmodified Tercet modules.

Pyodide comes from npm and the msgspec wheel for it from PyPI. Both are downloaded once and cached.
A page loads the script for the running cluster or the first what-if branch (``static/core.js``).
"""

from __future__ import annotations

import ast
import base64
import gzip
import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from http.client import HTTPException
from importlib import resources
from importlib.util import resolve_name
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import Final
from urllib.error import HTTPError
from urllib.parse import unquote, urljoin
from urllib.request import HTTPBasicAuthHandler, HTTPPasswordMgrWithPriorAuth, OpenerDirector, build_opener

from ..ablations import CORE_BUG_MODULES

PYODIDE: Final = "314.0.8"
_FILES: Final = (
    "pyodide.js", "pyodide.asm.mjs", "pyodide.asm.wasm", "python_stdlib.zip", "pyodide-lock.json",
)  # fmt: skip
#: The first release of msgspec with a wheel for this Pyodide version.
_WHEEL: Final = "msgspec-0.23.0-cp314-cp314-pyemscripten_2026_0_wasm32.whl"
_WHEEL_SHA256: Final = "1836f50ad87e7c56600b648a1b75c3bbcce62835cb1f489435fc5fee8d068831"
_PYPI: Final = "https://pypi.org/simple"
_INDEX_HINT: Final = "set PIP_INDEX_URL to use another index (pip.conf and uv.toml are not read)"
_TIMEOUT_SECONDS: Final = 30

#: The module that ``static/core_worker.js`` imports, and those that ``reports.ablations`` imports by name.
_ROOT_MODULES: Final = (
    "tercet.reports.player.what_if",
    *(f"tercet.jepsen_like.mutations.{module}" for module in CORE_BUG_MODULES),
)


class PyodideMissing(Exception):
    """Pyodide or msgspec could not be downloaded. Files that are already cached are kept."""


def fetch_pyodide(directory: Path) -> None:
    """Download Pyodide and msgspec into ``directory`` unless they are already present.

    Raises:
        PyodideMissing: ``npm`` or the network is unavailable.
    """
    directory.mkdir(parents=True, exist_ok=True)
    if not all((directory / name).is_file() for name in _FILES):
        _fetch_runtime(directory)
    if not (directory / "msgspec.whl").is_file():
        (directory / "msgspec.whl").write_bytes(_download_wheel())


def _fetch_runtime(directory: Path) -> None:
    """Download Pyodide's package with npm, and extract the files that a page needs into ``directory``."""
    with TemporaryDirectory() as temporary:
        _run(
            "npm", "pack", "--loglevel=error", "--fetch-retries=1", "--fetch-timeout=20000",
            "--pack-destination", temporary, f"pyodide@{PYODIDE}",
        )  # fmt: skip
        with tarfile.open(next(Path(temporary).glob("pyodide-*.tgz"))) as archive:
            for name in _FILES:
                member = archive.extractfile(f"package/{name}")
                assert member is not None
                (directory / name).write_bytes(member.read())


def _download_wheel() -> bytes:
    """Return msgspec's wheel from a package index (PEP 503). An environment that uv creates has no pip."""
    address = os.environ.get("PIP_INDEX_URL") or os.environ.get("UV_DEFAULT_INDEX") or _PYPI
    index = re.sub("//[^/]*@", "//", address).rstrip("/")  # without credentials, which no error may print
    try:
        opener = _opener(address, index)
        with opener.open(f"{index}/msgspec/", timeout=_TIMEOUT_SECONDS) as listing:
            link = re.search(rf'href="([^"#]*{re.escape(_WHEEL)})["#]', listing.read().decode())
        if link is None:
            raise PyodideMissing(f"{index} does not list {_WHEEL}; {_INDEX_HINT}")
        with opener.open(urljoin(listing.url, link[1]), timeout=_TIMEOUT_SECONDS) as response:
            wheel: bytes = response.read()
    except (OSError, HTTPException, ValueError) as problem:
        if isinstance(problem, HTTPError):
            problem.close()
        raise PyodideMissing(f"cannot download msgspec from {index} ({problem}); {_INDEX_HINT}") from None
    if hashlib.sha256(wheel).hexdigest() != _WHEEL_SHA256:
        raise PyodideMissing(f"the downloaded {_WHEEL} has the wrong SHA-256 digest")
    return wheel


def _opener(address: str, index: str) -> OpenerDirector:
    """Return an opener that sends the credentials in ``address``, if any, only to the host of ``index``."""
    passwords = HTTPPasswordMgrWithPriorAuth()
    if credentials := re.search("//([^/]*)@", address):
        user, _, password = credentials[1].partition(":")
        passwords.add_password(
            None, urljoin(index, "/"), unquote(user), unquote(password), is_authenticated=True
        )
    return build_opener(HTTPBasicAuthHandler(passwords))


def _run(*command: str) -> None:
    """Run a download command. If it fails, raise ``PyodideMissing`` with the most telling line of output."""
    try:
        subprocess.run(command, check=True, capture_output=True, text=True, timeout=600)
    except FileNotFoundError:
        raise PyodideMissing(f"{command[0]} is required to download Pyodide but is not installed") from None
    except subprocess.TimeoutExpired:
        raise PyodideMissing(f"{command[0]} timed out") from None
    except subprocess.CalledProcessError as problem:
        output = (problem.stderr or problem.stdout).strip().splitlines() or ["no error output"]
        reason = next((line for line in output if "network" in line or "code" in line), output[-1])
        raise PyodideMissing(f"{Path(command[0]).name} failed to download Pyodide: {reason}") from None


def core_script(directory: Path) -> str:
    """Return the script that a page loads: the files from ``fetch_pyodide``, gzipped and base64-encoded."""
    parts = {name: (directory / name).read_bytes() for name in (*_FILES, "msgspec.whl")}
    parts["tercet.zip"] = zip_modules()
    packed = {name: gzip.compress(data, 9, mtime=0) for name, data in parts.items()}
    texts = {name: base64.b64encode(data).decode() for name, data in packed.items()}
    return f"window.tercetCore = {json.dumps(texts)};\n"


def zip_modules() -> bytes:
    """Return an importable zip of the modules for what-if branches. They depend only on msgspec."""
    target = io.BytesIO()
    with zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in sorted(_sources().items()):
            archive.writestr(zipfile.ZipInfo(f"tercet/{name}"), data)
    return target.getvalue()


def _sources() -> dict[str, bytes]:
    """Return the root modules and all Tercet modules that they import, by path within the package.

    A parent package that no module imports by name is bundled empty, because it may import Trio.
    """
    sources: dict[str, bytes] = {}
    pending = list(_ROOT_MODULES)
    while pending:
        path = _path_of(pending.pop())
        if path is None or path in sources:
            continue
        sources[path] = resources.files("tercet").joinpath(path).read_bytes()
        package = ".".join(("tercet", *PurePosixPath(path).parent.parts))
        pending += _imported_names(ast.parse(sources[path]), package)
    for path in list(sources):
        for parent in PurePosixPath(path).parents:
            sources.setdefault(str(parent / "__init__.py"), b"")
    return sources


def _path_of(name: str) -> str | None:
    """Return the path of a module within the package, or None if ``name`` is not a Tercet module."""
    if not name.startswith("tercet."):
        return None
    stem = name.removeprefix("tercet.").replace(".", "/")
    for path in (f"{stem}.py", f"{stem}/__init__.py"):
        if resources.files("tercet").joinpath(path).is_file():
            return path
    return None


def _imported_names(module: ast.Module, package: str) -> Iterator[str]:
    """Yield the absolute name of all that a module of ``package`` imports, also inside its functions."""
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            source = resolve_name("." * node.level + (node.module or ""), package)
            yield source
            yield from (f"{source}.{alias.name}" for alias in node.names)  # each may be a submodule


if __name__ == "__main__":
    fetch_pyodide(Path(sys.argv[1]))
