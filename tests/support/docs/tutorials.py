"""Write the files that a tutorial shows."""

from __future__ import annotations

import re
from pathlib import Path

SETTINGS = """
import hypothesis

hypothesis.settings.register_profile("short", max_examples={}, derandomize=True, database=None)
hypothesis.settings.load_profile("short")
"""


def apply_patch(patch: str, files: dict[str, str]) -> None:
    """Apply a ``diff`` block to the texts in ``files``. Each hunk starts with ``--- NAME``."""
    parts = re.split(r"^--- (\S+)\n", patch, flags=re.MULTILINE)
    for name, hunk in zip(parts[1::2], parts[2::2], strict=True):
        old, new = (
            "".join(f"{line[1:]}\n" for line in hunk.splitlines() if line[:1] != sign) for sign in "+-"
        )
        assert files[name].count(old) == 1, hunk
        files[name] = files[name].replace(old, new)


def read_files(guide: str, patches: int) -> dict[str, str]:
    """Return the Python files of a guide by name, with the first ``patches`` of its patches applied."""
    files = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", guide, re.DOTALL))
    for patch in re.findall(r"```diff\n(.*?)```", guide, re.DOTALL)[:patches]:
        apply_patch(patch, files)
    return files


def write_files(guide: str, directory: Path, patches: int) -> None:
    """Write the result of ``read_files`` to a directory."""
    for name, text in read_files(guide, patches).items():
        (directory / name).write_text(text)
