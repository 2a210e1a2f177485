"""Random search in multiple processes.

Seeds are distributed in blocks and the results are merged in order, so the schedules, the digest and the
first failure do not depend on the number of processes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

from ...process_pool import parallel_map
from .search import Exploration, explore

__all__ = ["explore_in_processes"]

_BLOCK = 100  # seeds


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
    found = Exploration(first_seed, 0, 0.0, 0.0, 0, "0" * 16, None)
    with closing(parallel_map(work, _blocks(first_seed, schedules), jobs)) as blocks:
        for block in blocks:
            found = _merge(found, block)
            if progress is not None:
                progress(found.schedules, found.cpu_seconds)
            if found.failure is not None or (cpu_seconds is not None and found.cpu_seconds >= cpu_seconds):
                break
    return found


def _blocks(first_seed: int, schedules: int | None) -> Iterator[tuple[int, int]]:
    """Yield (first seed, number of seeds) for each block."""
    done = 0
    while schedules is None or done < schedules:
        size = _BLOCK if schedules is None else min(_BLOCK, schedules - done)
        yield first_seed + done, size
        done += size


def _explore_block(block: tuple[int, int], nodes: int, seconds: float, strict: bool) -> Exploration:
    return explore(first_seed=block[0], schedules=block[1], nodes=nodes, seconds=seconds, strict=strict)


def _merge(one: Exploration, other: Exploration) -> Exploration:
    digest = (int(one.digest, 16) + int(other.digest, 16)) & (1 << 64) - 1
    return Exploration(
        one.first_seed,
        one.schedules + other.schedules,
        one.cpu_seconds + other.cpu_seconds,
        one.virtual_seconds + other.virtual_seconds,
        one.steps + other.steps,
        f"{digest:016x}",
        other.failure,
    )
