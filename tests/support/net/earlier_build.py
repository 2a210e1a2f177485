"""Let simulated members write the data of an earlier release."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tercet.core import apply_version


@contextmanager
def supporting_up_to(version: int) -> Iterator[None]:
    """Make the members that start in the block activate no apply version above ``version``."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(apply_version, "SUPPORTED", range(apply_version.INITIAL, version + 1))
        yield
