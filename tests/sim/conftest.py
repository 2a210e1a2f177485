"""Fixtures that save time in the tests which run searches."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest
from hypothesis.configuration import storage_directory

from tercet.sim.search.hypothesis_calls import freeze_heap

#: The imported modules alone have more objects.
UNFROZEN_OBJECTS_MAX = 100_000


@pytest.fixture(autouse=True)
def _freeze_after_search() -> Iterator[None]:
    """A search unfreezes the heap at its end, so later collections would traverse all modules and items."""
    yield
    if len(gc.get_objects(generation=2)) > UNFROZEN_OBJECTS_MAX:
        freeze_heap()


@pytest.fixture(autouse=True)
def _share_constants(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[None]:
    """Give a pytest process in ``tmp_path`` this one's cache of constants, but a database of its own.

    Without that cache, Hypothesis parses every imported module of an editable Tercet before its first draw.
    """
    with pytest.MonkeyPatch.context() as patch:
        if "tmp_path" in request.fixturenames:
            constants = storage_directory("constants")
            constants.create_if_missing()
            storage = tmp_path_factory.mktemp("hypothesis")
            (storage / "constants").symlink_to(constants.path)
            patch.setenv("HYPOTHESIS_STORAGE_DIRECTORY", str(storage))
        yield
