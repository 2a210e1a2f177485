"""An optional library that is too old gets a clear error before it is used."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

import anyio
import pydantic
import pytest

import tercet
from tercet.net.client.bridges.asyncio_cancellation import RepeatedCancellation, open_cancellation
from tercet.net.common.optional_libraries import LOWEST_VERSIONS, is_too_old, require_recent

from tests.support.e2e.processes import Cluster

Install = Callable[[str, str], None]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Return a function that puts the metadata of a release first on the path, also for child processes."""

    def install(name: str, version: str) -> None:
        directory = tmp_path / f"{name.replace('-', '_')}-{version}.dist-info"
        directory.mkdir()
        (directory / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
        is_too_old.cache_clear()

    yield install
    is_too_old.cache_clear()


@pytest.mark.parametrize(
    ("version", "expected"),
    [("3.7.1", True), ("4.6.2.post1", True), ("4.7", False), ("4.7.0", False), ("4.10.0", False)],
)
def test_versions_are_compared_as_numbers(version: str, expected: bool, install: Install) -> None:
    install("anyio", version)
    assert is_too_old("anyio") == expected


def test_library_without_metadata_is_accepted(install: Install, monkeypatch: pytest.MonkeyPatch) -> None:
    install("anyio", "4.2.0")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", [])
        require_recent("anyio")


@pytest.mark.costly
def test_old_anyio_rejects_a_lock_before_it_is_taken(install: Install, tmp_path: Path) -> None:
    async def main() -> None:
        async with tercet.connect(cluster.endpoints) as db:
            revision = await db.put("other calls", "work")
            with pytest.raises(ImportError, match=r"needs anyio 4\.7 or later, but 4\.2\.0 is installed"):
                async with db.lock("L"):
                    pytest.fail("the body has run")
            assert await db.put("other calls", "work") == revision + 1

    install("anyio", "4.2.0")
    with Cluster(tmp_path / "members") as cluster:
        anyio.run(main)


def test_old_anyio_that_is_imported_inside_a_block_is_not_used(install: Install) -> None:
    async def main() -> None:
        assert type(open_cancellation()) is RepeatedCancellation

    install("anyio", "4.2.0")
    asyncio.run(main())


def test_simulated_host_sees_the_installed_version(install: Install) -> None:
    pytest.importorskip("importlib_metadata")  # this backport adds a finder

    @tercet.simulate(members=0, clients=1, faults="none", seeds=1)
    async def test(world: tercet.SimulatedWorld) -> None:
        await world.run_clients(lambda: answers.append(is_too_old("anyio")))

    answers: list[bool] = []
    install("anyio", "4.2.0")
    test()
    assert set(answers) == {True}


def test_old_pydantic_rejects_a_model(install: Install) -> None:
    class Order(pydantic.BaseModel):
        item: str

    install("pydantic", "2.11.0")
    with pytest.raises(ImportError, match=r"needs pydantic 2\.12"):
        type("Shop", (tercet.StateMachine,), {"__annotations__": {"orders": list[Order]}})()


def test_old_pydantic_does_not_affect_other_types(install: Install, monkeypatch: pytest.MonkeyPatch) -> None:
    install("pydantic", "1.10.0")
    monkeypatch.setitem(sys.modules, "pydantic", ModuleType("pydantic"))

    class Shop(tercet.StateMachine):
        items: list[str]

    assert Shop().items == []


TRACING = """
import tercet, trio
async def main():
    async with tercet.member(
        "n1", listen_peer_urls=[], listen_client_urls=[], enable_distributed_tracing=True
    ):
        pass
trio.run(main)
"""
DASK = "from tercet.jepsen_like.campaign.dask_pool import DaskPool; DaskPool('inproc://missing')"
#: For each library, the arguments of Python that use it.
USES = [
    ("distributed", ["-c", DASK]),
    ("edn-format", ["-m", "tercet", "check", "--help"]),
    ("hypothesis", ["-c", "import tercet; tercet.simulate"]),
    ("hypothesis", ["-c", "import tercet.strategies"]),
    ("mfusepy", ["-c", "import tercet.jepsen_like.real.drive"]),
    ("opentelemetry-exporter-otlp-proto-grpc", ["-c", TRACING]),
    ("opentelemetry-sdk", ["-c", TRACING]),
    ("pluggy", ["-c", "import tercet.pytest_plugin"]),
    ("pytest", ["-m", "pytest", "test_shop.py"]),
    ("time-machine", ["-c", "import tercet; tercet.simulate"]),
]


def test_each_library_has_a_test() -> None:
    tested_elsewhere = {"anyio", "pydantic", "psycopg"}  # psycopg: tests/sim/applications/servers
    assert {name for name, _ in USES} | tested_elsewhere == LOWEST_VERSIONS.keys()


@pytest.mark.costly
@pytest.mark.parametrize(("name", "arguments"), USES)
def test_use_of_an_old_library_names_the_version_to_install(
    name: str, arguments: list[str], install: Install, tmp_path: Path
) -> None:
    install(name, "0.1")
    (tmp_path / "test_shop.py").write_text("import tercet\n@tercet.simulate()\nasync def test(world): pass\n")
    done = subprocess.run(
        [sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, timeout=120
    )
    assert done.returncode != 0
    assert f"needs {name} {LOWEST_VERSIONS[name]} or later, but 0.1 is" in done.stdout + done.stderr
