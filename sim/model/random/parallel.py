"""Random search in multiple processes.

Seeds are distributed in blocks and the results are merged in order, so the schedules, the digest and the
first failure do not depend on the number of processes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

from ...common.process_pool import parallel_map
from .search import Exploration, explore

_SEEDS_PER_BLOCK = 100


def explore_in_processes(
    jobs: int,
    *,
    first_seed: int = 0,
    schedules: int | None = None,
    cpu_seconds: float | None = None,
    nodes: int = 5,
    seconds: float = 8.0,
    strict: bool = True,
    progress: Callable[[int, float], None] | None = None,
) -> Exploration:
    """Run ``explore`` in ``jobs`` >= 1 processes, which inherit any planted bug.

    Args:
        cpu_seconds: Limit on the total CPU time, checked after each block. None means no limit.
        progress: Called after each block with the number of schedules done and the CPU seconds used.
    """
    work = partial(_explore_block, nodes=nodes, seconds=seconds, strict=strict)
    total = Exploration(
        first_seed, schedules=0, cpu_seconds=0.0, virtual_seconds=0.0, steps=0, digest="0" * 16, failure=None
    )
    with closing(parallel_map(work, _blocks(first_seed, schedules), jobs)) as blocks:
        for block in blocks:
            total = _merge(total, block)
            if progress is not None:
                progress(total.schedules, total.cpu_seconds)
            is_out_of_time = cpu_seconds is not None and total.cpu_seconds >= cpu_seconds
            if total.failure is not None or is_out_of_time:
                break
    return total


def _blocks(first_seed: int, schedules: int | None) -> Iterator[tuple[int, int]]:
    """Yield (first seed, number of seeds) for each block."""
    offset = 0
    while schedules is None or offset < schedules:
        size = _SEEDS_PER_BLOCK if schedules is None else min(_SEEDS_PER_BLOCK, schedules - offset)
        yield first_seed + offset, size
        offset += size


def _explore_block(block: tuple[int, int], nodes: int, seconds: float, strict: bool) -> Exploration:
    first_seed, schedules = block
    return explore(first_seed=first_seed, schedules=schedules, nodes=nodes, seconds=seconds, strict=strict)


def _merge(earlier: Exploration, later: Exploration) -> Exploration:
    """Return the totals of two consecutive searches. The earlier one must not have failed."""
    digest = (int(earlier.digest, 16) + int(later.digest, 16)) % 2**64
    return Exploration(
        first_seed=earlier.first_seed,
        schedules=earlier.schedules + later.schedules,
        cpu_seconds=earlier.cpu_seconds + later.cpu_seconds,
        virtual_seconds=earlier.virtual_seconds + later.virtual_seconds,
        steps=earlier.steps + later.steps,
        digest=f"{digest:016x}",
        failure=later.failure,
    )
