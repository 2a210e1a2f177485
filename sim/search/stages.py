"""The stages of a search, in the order in which users will meet their failures.

A search reports its first failure. If it mixed all faults, that would usually be a directory entry that a
power cut lost, which POSIX allows but common file systems prevent, and it would hide worse bugs. So a search
first runs without faults, then with everything but power cuts, then with power cuts on a common file system,
and at last with everything that POSIX allows.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from ..faults.catalog import KINDS, Trait
from .plan import FileSystem
from .runs import Mitigation, SimulationResult


def is_power_cut(name: str) -> bool:
    """Return whether this is a kind of fault that can make the host of any program lose unsynced writes."""
    kind = KINDS.get(name)
    return kind is not None and kind.symptom == "power-cut" and Trait.MEMBER_ONLY not in kind.traits


class Stage(NamedTuple):
    """A part of a search.

    Attributes:
        kinds: The kinds of fault that its runs may have.
        weight: Its share of the search, relative to the other stages.
        crash_kind: At each fault point, it tries those of ``kinds`` that are aimed as this one.
    """

    name: str
    kinds: tuple[str, ...]
    file_system: FileSystem
    weight: float
    crash_kind: str = ""

    @property
    def tries_single_faults(self) -> bool:
        """Whether it also fails each file call, and injects each fault at each distinct request.

        One stage crashes a program with a kill, and others with a power cut. These faults have the same
        effect in all of them, so only the former tries them.
        """
        return self.crash_kind == "kill"


def stages_for(
    baseline: SimulationResult, kinds: Sequence[str], weakest_file_system: FileSystem
) -> list[Stage]:
    """Return the stages that can affect the test, given its run without faults. There is at least one.

    A stage's share of the runs follows its weight.

    Args:
        baseline: The run without injected faults.
        kinds: The kinds of fault that the user allows.
        weakest_file_system: The weakest guarantees to test with. In a power cut, "common" loses only what
            ext4 or XFS can lose, and "posix" everything that POSIX allows.
    """
    kinds = tuple(kinds)
    # The test itself may cut the power, even if the search may not.
    has_power_cuts = any(map(is_power_cut, (*kinds, *baseline.fired)))
    if baseline.uses_files and has_power_cuts:
        stages = _stages_with_power_cuts(kinds, weakest_file_system)
    else:
        # No writes can be lost, so one stage suffices. Its weight is the total of the up to three stages that
        # it replaces (4 + 3 + 2), so that the stage for thread races gets a similar share in both cases.
        stages = [Stage("faults", kinds, weakest_file_system, weight=9, crash_kind="kill")]
    if kinds and baseline.has_threads:
        stages.insert(0, _stage_for_thread_races(baseline, stages[0].file_system))
    return stages


def _stage_for_thread_races(baseline: SimulationResult, file_system: FileSystem) -> Stage:
    """Return a stage without faults, whose runs differ only in the order of their threads and tasks."""
    # The weight is the stage's share of the search, relative to the others. A test with commands, members or
    # real servers takes about a second per run, so a large share would hold up the stages with faults.
    weight = 0.5 if baseline.has_commands or baseline.has_members or baseline.servers else 2
    return Stage("no faults", kinds=(), file_system=file_system, weight=weight)


def _stages_with_power_cuts(kinds: tuple[str, ...], weakest_file_system: FileSystem) -> list[Stage]:
    """Return up to three stages for a test whose files a power cut can damage, the mildest faults first.

    The file system "common" has the guarantees of ext4 and XFS, and "posix" only the weaker ones of POSIX.
    """
    stages = []
    without_power_cuts = tuple(name for name in kinds if not is_power_cut(name))
    if without_power_cuts:
        stages.append(Stage("kills", without_power_cuts, file_system="common", weight=4, crash_kind="kill"))
    stages.append(Stage("power cuts", kinds, file_system="common", weight=3, crash_kind="power-cut"))
    if weakest_file_system == "posix":
        stages.append(Stage("POSIX", kinds, file_system="posix", weight=2, crash_kind="power-cut"))
    return stages


def describe_disk_assumption(result: SimulationResult, passes_if: Collection[Mitigation]) -> list[str]:
    """Return lines on what a failure assumes about the disk. There may be none.

    Only a run without something shows that the failure needs it. A replay has made no such run, and shrinking
    cannot replace a power cut that the test makes itself.
    """
    if not result.uses_files:
        return []
    has_power_cut = any(map(is_power_cut, result.fired))
    has_lost_writes = any(event.kind == "lost" for event in result.timeline)
    if not has_power_cut and not has_lost_writes:
        has_crash = any(event.kind == "crash" for event in result.timeline)
        return ["It needs no power cut, so it can happen on every file system."] if has_crash else []
    if Mitigation.KILLS in passes_if:
        fact = "It needs a power cut"
    elif has_lost_writes:
        fact = "It has lost unsynced writes"
    else:
        return []
    if result.plan.file_system == "common":
        return [f"{fact}, and can happen on a common file system, such as ext4 or XFS."]
    advice = 'To assume those, use simulate(file_system="common").'
    if Mitigation.COMMON_FILE_SYSTEM in passes_if:
        return [
            f"{fact}, and its file system promises only what POSIX requires. It was not",
            f"reproduced with the rules of ext4 and XFS. {advice}",
        ]
    return [
        f"{fact}, and its file system promises only what POSIX requires.",
        f"The rules of ext4 and XFS are stricter. {advice}",
    ]
