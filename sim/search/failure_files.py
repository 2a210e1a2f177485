"""The names of the page and the trace of a failed test."""

from __future__ import annotations

import re
from hashlib import blake2b
from pathlib import Path
from typing import Final, NamedTuple

from .budget import Shard

_READABLE_CHARS_MAX: Final = 80  # leaves room for the directory within the 260 characters of a Windows path


class FailureFiles(NamedTuple):
    """The files of one test, or of one of its shards. They need not exist."""

    title: str  # the test's name without its file or class, and with the shard if there are several
    page: Path
    trace: Path

    @classmethod
    def of_test(cls, directory: Path, test_id: str, shard: Shard) -> FailureFiles:
        """Return the files of the test that has this ID in pytest, such as "test_a.py::test_b[-5]".

        The readable part of a name may be the same for two tests, or differ only in case. So a digest of the
        whole ID follows it.
        """
        # Several shards can fail at the same time.
        shard_suffix = f" shard {shard.number}" if shard.total > 1 else ""
        _file, _, in_file = test_id.partition("::")
        function, bracket, parameters = in_file.partition("[")  # a parameter may contain "::"
        title = f"{function.rpartition('::')[2]}{bracket}{parameters}{shard_suffix}"
        readable = re.sub(r"[^a-zA-Z0-9]+", "-", title)[:_READABLE_CHARS_MAX].strip("-")
        digest = blake2b(ascii(test_id + shard_suffix).encode(), digest_size=6).hexdigest()
        stem = f"{readable}-{digest}"
        return cls(title, directory / f"{stem}.html", directory / f"{stem}.trace")

    def remove(self) -> None:
        """Delete the files of an earlier failure."""
        self.page.unlink(missing_ok=True)
        self.trace.unlink(missing_ok=True)
