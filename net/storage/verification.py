"""Verify a whole backend in bounded steps.

The checksums of the rows that a reader gets do not prove that it got all rows: a damaged key can end a scan
early, or mislead a lookup. Code that loads or exports the state by bucket therefore also verifies its view.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final

from tercet.core.mvcc.incremental import Steps, finish

from ..world import Backend, BackendView

#: A step ends with the row that reaches this size.
STEP_BYTES: Final = 256 << 10
#: Added to the size of each row, which limits the duration of a step of small rows.
_ROW_COST_BYTES: Final = 2 << 10


def verify_in_steps(view: BackendView) -> Steps[None]:
    """Read every row of a view. Raises ``Damaged`` as ``BackendView.rows`` does, or ``OSError``."""
    step_bytes = 0
    for _, _, value in view.rows():
        step_bytes += len(value) + _ROW_COST_BYTES
        if step_bytes >= STEP_BYTES:
            step_bytes = 0
            yield


def verify_backend(backend: Backend) -> None:
    """Like ``verify_in_steps`` for the last commit, but block until the end."""
    with closing(backend.view()) as view:
        finish(verify_in_steps(view))
