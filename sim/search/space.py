"""What a search may vary in the runs of one test."""

from __future__ import annotations

from typing import NamedTuple

from .budget import Shard
from .plan import FileSystem
from .runs import SimulationResult


class SearchSpace(NamedTuple):
    """The inputs from which the sources of a search derive their plans."""

    baseline: SimulationResult  # a passing run without faults
    kinds: tuple[str, ...]  # the allowed kinds of fault
    members: int = 0
    file_system: FileSystem = "posix"  # the weakest one that the search may assume
    #: Shards divide the budget, the fault points and the seeds, and draw different random runs.
    shard: Shard = Shard()
    longest_fault_seconds: float | None = None  # None lets the search choose
    #: Whether to aim SIGTERM at the tasks of ``spread``, even if ``kinds`` lacks "terminate".
    hands_over: bool = False
    #: The names that the test excludes. Storms need them, because ``kinds`` only implies theirs.
    excluded: frozenset[str] = frozenset()
