"""The durable record of a campaign: two append-only files of JSON lines in its directory.

starts.jsonl      the settings and the seeds of each ``tercet campaign run``; repeated if an option stops it
campaign.jsonl    the results; a failure may have a provisional line before its final one

Each line is synced before the campaign continues. A last line without a newline is a torn write, and does not
count. If a seed has several results, the worst one counts, so that no later run hides a failure.
"""

from __future__ import annotations

import os
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, TypeAlias, TypeVar

import msgspec

from tercet.net.common import portable

from ..file_hints import file_hint
from .plan import RunResult

#: The summary page in a campaign's directory (``tercet.reports.run.campaign``).
SUMMARY_PAGE: Final = "campaign.html"
_STARTS: Final = "starts.jsonl"
_RESULTS: Final = "campaign.jsonl"
_SEVERITY: Final = {"valid": 0, "unknown": 1, "invalid": 2}
_Line = TypeVar("_Line")

#: The options and versions that determine the result of a seed, by the names that errors show.
Settings: TypeAlias = dict[str, str | float | bool | None]
#: The first and the last seed of a range.
SeedRange: TypeAlias = tuple[int, int]


class _Start(msgspec.Struct, frozen=True, omit_defaults=True):
    settings: Settings
    seeds: SeedRange
    stopped_by: str = ""  # the option that has ended it, such as "--fail-fast"


class StoredCampaign(msgspec.Struct, frozen=True):
    """The merged records of one or more directories."""

    settings: Settings
    requested: list[SeedRange]  # of each start, in order
    outcomes: list[RunResult]  # one per seed, in the order of the seeds
    directories: dict[int, Path]  # where the result of each seed is stored
    stopped_by: dict[SeedRange, str]  # the option that has ended the last start of each range, or ""

    def missing(self, excuses: Container[str] = ()) -> list[SeedRange]:
        """Return the requested seeds that have no result, unless one of the options ``excuses`` is why."""
        ranges = [seeds for seeds in self.requested if self.stopped_by.get(seeds, "") not in excuses]
        return missing_seeds(ranges, self.directories)

    def left_out_by(self, option: str) -> list[SeedRange]:
        """Return the seeds that have no result because this option has stopped the campaign."""
        ranges = [seeds for seeds, stopped_by in self.stopped_by.items() if stopped_by == option]
        return missing_seeds(ranges, self.directories)


def missing_seeds(requested: Iterable[SeedRange], finished: Iterable[int]) -> list[SeedRange]:
    """Return the requested seeds that are not finished, as sorted ranges that neither overlap nor touch."""
    missing = []
    descending = sorted(finished, reverse=True)
    for first, last in merged_ranges(requested):
        next_seed = first
        while descending and descending[-1] <= last:
            seed = descending.pop()
            if seed > next_seed:
                missing.append((next_seed, seed - 1))
            next_seed = max(next_seed, seed + 1)
        if next_seed <= last:
            missing.append((next_seed, last))
    return missing


def merged_ranges(ranges: Iterable[SeedRange]) -> list[SeedRange]:
    """Sort the ranges, and join those that overlap or touch."""
    merged: list[SeedRange] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return merged


def format_ranges(ranges: Iterable[SeedRange]) -> str:
    """Return a text such as "1..20, 25"."""
    return ", ".join(str(first) if first == last else f"{first}..{last}" for first, last in ranges)


def seeds_text(ranges: Sequence[SeedRange]) -> str:
    """Return a text such as "seed 7" or "seeds 1..20, 25"."""
    is_single = len(ranges) == 1 and ranges[0][0] == ranges[0][1]
    return f"{'seed' if is_single else 'seeds'} {format_ranges(ranges)}"


def load_campaign(*directories: Path) -> StoredCampaign:
    """Merge the records of at least one directory. Their campaigns may still be running.

    Raises:
        ValueError: A directory has no record or a damaged one, or the settings differ.
    """
    starts: list[_Start] = []
    outcomes: dict[int, RunResult] = {}
    origins: dict[int, Path] = {}
    for directory in directories:
        own_starts = _read_lines(directory / _STARTS, _Start)
        if not own_starts:
            hint = "" if (directory / _RESULTS).exists() else file_hint(directory)
            raise ValueError(f"{directory} is not a campaign: {_STARTS} is missing or empty{hint}")
        starts += own_starts
        for start in own_starts:
            if differences := _differences(start.settings, starts[0].settings):
                raise ValueError(f"cannot merge {directory} with {directories[0]}: {differences}")
        for outcome in _read_lines(directory / _RESULTS, RunResult):
            if outcome.seed not in outcomes or _precedence(outcome) > _precedence(outcomes[outcome.seed]):
                outcomes[outcome.seed] = outcome
                origins[outcome.seed] = directory
    in_order = [outcomes[seed] for seed in sorted(outcomes)]
    stopped_by = {start.seeds: start.stopped_by for start in starts}
    requested = [start.seeds for start in starts if not start.stopped_by]
    return StoredCampaign(starts[0].settings, requested, in_order, origins, stopped_by)


def _precedence(outcome: RunResult) -> tuple[int, bool]:
    return _SEVERITY[outcome.verdict], not outcome.is_provisional


def _differences(actual: Settings, expected: Settings) -> str:
    return "; ".join(
        f"its {name} is {actual.get(name)!r}, not {expected.get(name)!r}"
        for name in actual | expected
        if actual.get(name) != expected.get(name)
    )


def _read_lines(path: Path, kind: type[_Line]) -> list[_Line]:
    """Return the complete lines of a file, or none if it does not exist."""
    values: list[_Line] = []
    try:
        with path.open("rb") as file:
            for line in file:
                if line.endswith(b"\n"):
                    values.append(msgspec.json.decode(line, type=kind))
    except (FileNotFoundError, NotADirectoryError):
        return []
    except (OSError, UnicodeError, msgspec.MsgspecError) as error:
        raise ValueError(f"cannot read line {len(values) + 1} of {path}: {error}") from error
    return values


def _append(path: Path, value: object) -> None:
    with path.open("ab") as file:
        file.write(msgspec.json.encode(value) + b"\n")
        file.flush()
        portable.sync_data(file.fileno())


def _create_or_repair(path: Path) -> None:
    """Create a file, or remove its torn last line."""
    path.touch()
    with path.open("r+b") as file:
        file.truncate(sum(len(line) for line in file if line.endswith(b"\n")))


class Journal:
    """Appends results to the record in ``directory``. Use ``open_journal`` to get one."""

    def __init__(self, directory: Path, start: _Start, earlier: Sequence[RunResult]) -> None:
        self.directory = directory
        self._start = start
        #: The final results of earlier starts.
        self.resumed = [outcome for outcome in earlier if not outcome.is_provisional]
        #: The failures that have no final result yet, by seed.
        self.provisional = {outcome.seed: outcome for outcome in earlier if outcome.is_provisional}
        #: The seeds that have a final result.
        self.finished = {outcome.seed for outcome in self.resumed}

    def add_provisional(self, failure: RunResult) -> None:
        """Record a failure before it is confirmed. A resumed campaign runs its seed again."""
        self.provisional[failure.seed] = self._write(failure, is_provisional=True)

    def add(self, outcome: RunResult) -> RunResult:
        """Record and return the final result of a seed: ``outcome``, unless its provisional one is worse."""
        final = self._write(outcome, is_provisional=False)
        self.provisional.pop(final.seed, None)
        self.finished.add(final.seed)
        return final

    def add_stop(self, option: str) -> None:
        """Record that an option, such as "--fail-fast", has ended this start before its last seed."""
        _append(self.directory / _STARTS, msgspec.structs.replace(self._start, stopped_by=option))

    def unfinished(self) -> list[SeedRange]:
        """Return the seeds of this start that have neither a final nor a provisional result."""
        return missing_seeds([self._start.seeds], [*self.finished, *self.provisional])

    def _write(self, outcome: RunResult, *, is_provisional: bool) -> RunResult:
        worst = max(outcome, self.provisional.get(outcome.seed, outcome), key=_precedence)
        line = msgspec.structs.replace(worst, is_provisional=is_provisional)
        _append(self.directory / _RESULTS, line)
        return line


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    try:
        descriptor = portable.open_exclusively(str(directory / "lock"))
    except BlockingIOError:
        raise ValueError(f"another campaign is running in {directory}; give each its own --folder") from None
    try:
        yield
    finally:
        os.close(descriptor)


def can_resume(directory: Path, settings: Settings, *, fail_fast: bool) -> bool:
    """Return whether the directory has an unfinished campaign with these settings, which is not running.

    With ``fail_fast``, a confirmed failure finishes a campaign. Resuming it would run nothing, and would
    report that failure even after the user has fixed the server.
    """
    try:
        stored = load_campaign(directory)
        final_verdicts = {outcome.verdict for outcome in stored.outcomes if not outcome.is_provisional}
        if fail_fast and "invalid" in final_verdicts:
            return False
        with _locked(directory):
            has_provisional = any(outcome.is_provisional for outcome in stored.outcomes)
            return stored.settings == settings and (has_provisional or bool(stored.missing()))
    except (ValueError, OSError):
        return False


def latest_seeds(directory: Path) -> range | None:
    """Return the seeds of the latest start, or None without one. Raise ``ValueError`` if it is damaged."""
    starts = _read_lines(directory / _STARTS, _Start)
    if not starts:
        return None
    first, last = starts[-1].seeds
    return range(first, last + 1)


@contextmanager
def open_journal(directory: Path, settings: Settings, seeds: range) -> Iterator[Journal]:
    """Lock a directory, which need not exist, and record a start. The journal knows only of ``seeds``.

    Raises:
        ValueError: The directory is in use or not writable, or its record is damaged or has other settings.
            Its results are unchanged.
    """
    start = _Start(settings, (seeds[0], seeds[-1]))
    with ExitStack() as stack:
        try:
            directory.mkdir(parents=True, exist_ok=True)
            stack.enter_context(_locked(directory))
            earlier = []
            if latest_seeds(directory) or (directory / _RESULTS).exists():
                stored = load_campaign(directory)
                if differences := _differences(stored.settings, settings):
                    raise ValueError(f"cannot resume {directory}: {differences}. Choose another --folder")
                earlier = [outcome for outcome in stored.outcomes if outcome.seed in seeds]
            (directory / SUMMARY_PAGE).unlink(missing_ok=True)  # this start outdates it
            _create_or_repair(directory / _STARTS)
            _append(directory / _STARTS, start)
            _create_or_repair(directory / _RESULTS)
            portable.sync_name(str(directory / _RESULTS))
        except OSError as error:
            raise ValueError(f"cannot write to {directory}: {error}") from error
        yield Journal(directory, start, earlier)
