"""Build ``packaging/Containerfile`` with Podman, and cache the image in ``.tools/images``. Needs root.

The tests use no image registry, so both base images are made from Debian 12 and its Python 3.11.
"""

from __future__ import annotations

import fcntl
import hashlib
import re
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from .debian_roots import copy_root, engines_root, python_root, run_in_root
from tests.support.paths import ROOT, TOOLS

IMAGES: Final = TOOLS / "images"

_IMAGES_KEPT: Final = 3
#: Podman runs without systemd and cgroups, and may not raise its limits.
_CONTAINERS_CONF: Final = """
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
"""
#: As in the official images, pip installs into /usr/local, and only the full image has Git.
_MAKE_BASE_IMAGES: Final = """
python=docker.io/library/python:3.11
tar -C /python -c . | podman import -q --change "ENV PATH=$PATH" --change "ENV LANG=C.UTF-8" - debian
podman build -t $python-slim - <<< "FROM localhost/debian
    RUN python3 -m venv /usr/local && find /usr -name '*.pyc' -delete"
podman build -t $python - <<< "FROM $python-slim
    RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends git"
"""


def image_archive() -> Path:
    """Return an archive, in Docker's format, with ``localhost/tercet:latest`` built from the tracked files.

    A new commit or an edit causes a build, which downloads packages and takes about 100 CPU seconds.
    """
    digest = hashlib.sha256(_git("rev-parse", "HEAD") + _git("diff", "--binary", "HEAD")).hexdigest()
    archive = IMAGES / f"{digest[:16]}.tar"
    IMAGES.mkdir(parents=True, exist_ok=True)
    with (IMAGES / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not archive.exists():
            with tempfile.TemporaryDirectory(dir=IMAGES) as directory:
                _build(Path(directory)).rename(archive)
            for old in sorted(IMAGES.glob("*.tar"), key=lambda path: path.stat().st_mtime)[:-_IMAGES_KEPT]:
                old.unlink()
    return archive


def _build(directory: Path) -> Path:
    """Run the documented build command in ``directory``, and return the archive."""
    [command] = re.findall(r"^podman build .*", (ROOT / "packaging/README.md").read_text(), re.MULTILINE)
    root = directory / "root"
    copy_root(engines_root(), root)
    _clone(root / "checkout")
    (root / "etc/containers/containers.conf").write_text(_CONTAINERS_CONF)
    script = f"""
        export BUILDAH_ISOLATION=chroot PODMAN_IGNORE_CGROUPSV1_WARNING=1
        {_MAKE_BASE_IMAGES}
        cd /checkout
        {command}
        podman save -q -o /image.tar tercet
    """
    run_in_root(root, script, {python_root(): "/python"})
    return root / "image.tar"


def _clone(target: Path) -> None:
    """Clone the checkout with its uncommitted changes. A linked worktree has no repository of its own."""
    _git("clone", "--quiet", "--depth=1", ROOT.as_uri(), str(target))
    changes = _git("diff", "--binary", "HEAD")
    subprocess.run(["git", "apply", "--allow-empty"], cwd=target, input=changes, check=True)


def _git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)
