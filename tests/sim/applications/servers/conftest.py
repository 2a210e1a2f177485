"""Fixtures for the tests of real servers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tercet.sim.testbed.world import SimulatedWorld


@pytest.fixture(scope="session")
def server_directory() -> Iterator[Path]:
    """The initial data of all tests. Its path is too long for a socket, and private to this user."""
    with TemporaryDirectory(suffix=" long" * 25) as directory:
        yield Path(directory)


@pytest.fixture
def new_world(server_directory: Path) -> Callable[..., SimulatedWorld]:
    """Return a function that creates a world. Its keyword arguments are the servers."""

    def create(seed: int = 1, **servers: str) -> SimulatedWorld:
        world = SimulatedWorld(seed, servers=servers)
        world._server_directory = server_directory
        return world

    return create
