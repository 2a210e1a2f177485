"""The version that each form of the source gets, and the contents of the sdist."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest
from packaging.version import Version

from tests.support.paths import ROOT
from tests.support.project.sources import PACKAGES, project_files

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
SETTINGS = PROJECT["tool"]["setuptools_scm"]
RELEASE = Version(SETTINGS["fallback_version"]).base_version
IS_RELEASE = SETTINGS["fallback_version"] == RELEASE


def test_clones_archives_copies_and_the_changelog_name_the_same_release() -> None:
    log_format = SETTINGS["scm"]["git"]["describe_command"].partition("--format=format:")[2]
    assert log_format == (RELEASE if IS_RELEASE else f"{RELEASE}.dev0-%ct-g%H")
    expanded = re.escape(log_format).replace("%ct", r"\d+").replace("%H", r"\w+")  # in an archive
    archived = (ROOT / ".git_archival.txt").read_text().splitlines()[0].removeprefix("describe-name: ")
    assert archived == f"$Format:{log_format}%(describe:exclude=*)$" or re.fullmatch(expanded, archived)
    assert f"\n## {RELEASE} (" in (ROOT / "CHANGELOG.md").read_text()


def run(*command: str | Path, cwd: Path, **variables: str) -> str:
    done = subprocess.run(command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


def commit(repository: Path, time: int) -> str:
    """Commit all files at ``time``, in seconds since 1970. Return the version that the commit should have."""
    git = ("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
    run(*git, "add", ".", cwd=repository)
    run(*git, "commit", "--allow-empty", "-m", "Test", cwd=repository, GIT_COMMITTER_DATE=f"{time} +0000")
    commit_id = run(*git, "rev-parse", "HEAD", cwd=repository)
    return RELEASE if IS_RELEASE else f"{RELEASE}.dev{time}+g{commit_id[:9]}"


def install(python: Path, source: str | Path, **variables: str) -> str:
    """Install ``source`` with pip, and return the version that the installed package reports."""
    options = ("--no-deps", "--no-build-isolation", "--no-cache-dir")
    run(python, "-m", "pip", "install", *options, source, cwd=python.parent, **variables)
    return run(python, "-I", "-c", "import tercet; print(tercet.__version__)", cwd=python.parent)


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of a new environment that has the build dependencies."""
    directory = tmp_path_factory.mktemp("environment")
    interpreter = directory / "bin" / "python"
    run(sys.executable, "-m", "venv", ".", cwd=directory)
    run(interpreter, "-m", "pip", "install", *PROJECT["build-system"]["requires"], cwd=directory)
    return interpreter


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """A repository without commits. It has the build and deployment files, and one module of each package."""
    directory = tmp_path / "repository"
    modules = {ROOT / package / "__init__.py" for package in (*PACKAGES, "src/tercet")}
    for path in project_files():
        if path.parent == ROOT or path in modules or path.is_relative_to(ROOT / "packaging"):
            target = directory / path.relative_to(ROOT)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)
    run("git", "init", cwd=directory)
    return directory


@pytest.mark.nightly
@pytest.mark.needs("git")
def test_newer_commit_replaces_an_older_one(python: Path, repository: Path) -> None:
    """For a URL, unlike a directory, pip keeps an installed package of the same version."""
    for time in (1_800_000_000, 1_800_000_001):
        version = commit(repository, time)
        assert install(python, f"git+{repository.as_uri()}") == version
    run("git", "clone", "--depth=1", repository.as_uri(), "shallow", cwd=repository.parent)
    assert install(python, repository.parent / "shallow") == version


@pytest.mark.nightly
@pytest.mark.needs("git", ROOT / ".git")  # in an archive, .git_archival.txt has lost its placeholders
def test_copy_does_not_take_the_version_of_an_enclosing_repository(python: Path, repository: Path) -> None:
    copy = repository / "vendored"
    shutil.copytree(repository, copy, ignore=shutil.ignore_patterns(".git"))
    commit(repository, 1_800_000_000)
    assert install(python, copy) == SETTINGS["fallback_version"]


@pytest.mark.nightly
@pytest.mark.needs("git", ROOT / ".git")
def test_archive_and_its_sdist_need_no_git(python: Path, repository: Path, tmp_path: Path) -> None:
    version = commit(repository, 1_800_000_000)
    run("git", "archive", "--prefix=source/", "--output=../source.tar", "HEAD", cwd=repository)
    assert install(python, tmp_path / "source.tar", PATH="") == version

    run("tar", "xf", "source.tar", cwd=tmp_path)
    source = tmp_path / "source"
    deployment_files = {path for path in (source / "packaging").rglob("*") if path.is_file()}
    keys = {source / "ca.key", source / "packaging" / "ca.key"}
    for key in keys:
        key.touch()
    run(python, "-c", "from setuptools.build_meta import build_sdist; build_sdist('..')", cwd=source, PATH="")
    sdist = tmp_path / f"tercet-{version}.tar.gz"
    with tarfile.open(sdist) as archive:
        included = {source / name.partition("/")[2] for name in archive.getnames()}
    assert deployment_files <= included
    assert not keys & included
    assert install(python, sdist, PATH="") == version
