"""Count which faults a search has planned and injected at the fault points, and report what it has left out.

The requests are those of all runs, and the file calls those of the first. No fault can start after
``wait_until_healed``, so the points that follow have no attempts.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum

from ..faults.catalog import KINDS
from ..recording.timeline import SourceLine
from ..testbed.sent_requests import Effect, RequestKey
from .call_faults import RANK_AT_CALL
from .fault_points import Attempt, FaultPoint
from .request_faults import REQUEST_FAULTS, group_equal_requests


class Outcome(IntEnum):
    """The result of an attempt. If it is made several times, the highest value counts."""

    NOT_MADE = 0
    MISSED = 1  # its fault has not taken effect at its point
    CUT_SHORT = 2  # the test has ended during its pause or partition
    WITHOUT_EFFECT = 3  # its faults have fired, but the late request has not arrived, or no work has returned
    HIT = 4


@dataclass
class _Progress:
    """A planned attempt with its outcome."""

    attempt: Attempt
    outcome: Outcome = Outcome.NOT_MADE

    @property
    def has_hit(self) -> bool:
        return self.outcome is Outcome.HIT

    @property
    def is_at_await(self) -> bool:
        return self.attempt.points[0].io.event == "await"

    @property
    def is_at_remote_call(self) -> bool:
        return self.attempt.points[0].io.event == "remote-start"

    @property
    def fails_call(self) -> bool:
        return KINDS[self.attempt.faults[0].kind].acts_on == "file call"


class PointCoverage:
    """The attempts of one test."""

    def __init__(self) -> None:
        self._progress: dict[Hashable, _Progress] = {}
        #: The description of each distinct request at which a fault can start.
        self._requests: dict[RequestKey, str] = {}
        #: Those of them that are calls between processes.
        self._calls: set[RequestKey] = set()
        #: The description of those that are sent only after ``wait_until_healed``.
        self._requests_after_healing: dict[RequestKey, str] = {}
        #: The hosts that receive requests, but are exempt or run the test itself.
        self._spared_peers: set[str] = set()
        #: The lines of the user's own code that change files only after that.
        self._lines_after_healing: set[SourceLine] = set()
        #: Whether the requests of some runs were not counted, because there were too many.
        self.lacks_requests = False

    @property
    def request_count(self) -> int:
        """The number of distinct requests, including those after ``wait_until_healed``."""
        return len(self._requests) + len(self._requests_after_healing)

    def add_requests(self, points: Sequence[FaultPoint], fault_targets: Collection[str]) -> None:
        """Record the distinct requests at these points, and the hosts whose links faults may affect."""
        for key, text in _requests_at(points).items():
            self._requests.setdefault(key, text)
            self._requests_after_healing.pop(key, None)
        for point in points:
            if point.request is not None and point.request.effect is Effect.CALL:
                self._calls.add(point.request.key)
            elif point.io.peer not in fault_targets:
                self._spared_peers.add(point.io.peer)

    def add_requests_after_healing(self, points: list[FaultPoint]) -> None:
        """Record requests that no run has sent while a fault could start."""
        self._requests_after_healing |= _requests_at(points)

    def add_lines_after_healing(self, points: list[FaultPoint], earlier_points: list[FaultPoint]) -> None:
        """Record the lines that change files at ``points``, and not at ``earlier_points``."""
        self._lines_after_healing |= _lines_of_file_calls(points) - _lines_of_file_calls(earlier_points)

    def add_planned(self, attempts: Iterable[Attempt]) -> None:
        """Record attempts that the search makes if it has the time."""
        for attempt in attempts:
            self._progress.setdefault(attempt.key, _Progress(attempt))

    def add_made(self, attempt: Attempt, outcome: Outcome) -> None:
        """Record that a run has had the faults of an attempt."""
        progress = self._progress.setdefault(attempt.key, _Progress(attempt))
        progress.outcome = max(progress.outcome, outcome)

    def is_made(self, attempt: Attempt) -> bool:
        """Return whether a run has had the faults of a planned attempt."""
        return self._progress[attempt.key].outcome is not Outcome.NOT_MADE

    def count_not_made(self) -> int:
        """Return how many planned attempts are left."""
        return sum(progress.outcome is Outcome.NOT_MADE for progress in self._progress.values())

    def count_main_faults(self) -> tuple[int, int]:
        """Return how many of the attempts with ``is_main`` have fired at their points, and how many exist.

        A fault also counts if the program has kept it from having its whole effect, for example by closing
        the connection of a late write. No later run would change that.
        """
        main = [progress for progress in self._progress.values() if progress.attempt.is_main]
        return sum(progress.outcome > Outcome.MISSED for progress in main), len(main)

    # -- text -------------------------------------------------------------------------------------

    def lines(self) -> list[str]:
        """Return the lines of the summary: on requests, on file calls, and on what is left out."""
        lines = [self._describe_requests(), self._describe_calls(), self._describe_awaits()]
        lines.append(self._describe_file_calls())
        lines += [self._describe_left_out(), *self._describe_misses(), self._describe_after_healing()]
        return [line for line in lines if line]

    def _at_requests(self, *, is_repetition: bool) -> list[_Progress]:
        """Return the attempts at the first of equal requests, or those at the later ones."""
        return [
            progress
            for progress in self._progress.values()
            if progress.attempt.is_at_request and progress.attempt.is_repetition == is_repetition
        ]

    def _at_other_points(self) -> list[_Progress]:
        """Return the crashes and failing calls that are not aimed at a distinct request."""
        return [progress for progress in self._progress.values() if not progress.attempt.is_at_request]

    def _describe_requests(self) -> str:
        """Return text such as "3 distinct requests: lost reply 2 of 2, kill 1 of 3".

        Return "" if the test sends no requests.
        """
        request_count = len(self._requests) - len(self._calls)
        if not request_count:
            return ""
        requests = _count(request_count, "distinct request")
        if self.lacks_requests:
            requests = f"at least {requests}"
        attempts = [item for item in self._at_requests(is_repetition=False) if not item.is_at_await]
        attempts = [item for item in attempts if not item.is_at_remote_call]
        counts = _hits_by_name(attempts, order=REQUEST_FAULTS)
        if not counts:
            return f"{requests}: no fault was aimed at a request"
        text = f"{requests}: {', '.join(counts)}"
        if self._spared_peers:
            text += f"; no network fault toward {', '.join(sorted(self._spared_peers))}"
        return text

    def _describe_calls(self) -> str:
        if not self._calls:
            return ""
        attempts = [item for item in self._at_requests(is_repetition=False) if item.is_at_remote_call]
        counts = _hits_by_name(attempts, order=RANK_AT_CALL) or ["no fault was aimed at a call"]
        return f"{_count(len(self._calls), 'distinct remote call')}: {', '.join(counts)}"

    def _describe_awaits(self) -> str:
        attempts = [item for item in self._at_requests(is_repetition=False) if item.is_at_await]
        counts = _hits_by_name(attempts, order=())
        return f"distinct awaits of tasks: {', '.join(counts)}" if counts else ""

    def _describe_file_calls(self) -> str:
        """Return a line on how many points at file calls have had a crash of any kind. "" if none exist."""
        planned = set()
        crashed = set()
        for progress in self._single_crashes():
            [point] = progress.attempt.points
            if point.is_file_call:
                planned.add(point.key)
                if progress.has_hit:
                    crashed.add(point.key)
        if not planned:
            return ""
        return f"crashed at {len(crashed):,} of {len(planned):,} points before and after writes and syncs"

    def _single_crashes(self) -> list[_Progress]:
        others = (progress for progress in self._at_other_points() if len(progress.attempt.points) == 1)
        return [progress for progress in others if not progress.fails_call]

    def _describe_left_out(self) -> str:
        """Return a line on how many planned attempts the search has not made, or "" if it has made all."""
        at_other_points = self._at_other_points()
        groups = {
            "faults at distinct requests": self._at_requests(is_repetition=False),
            "faults at repeated requests": self._at_requests(is_repetition=True),
            "crashes at each send, write and sync": self._single_crashes(),
            "second crashes": [progress for progress in at_other_points if len(progress.attempt.points) > 1],
            "failed file calls": [progress for progress in at_other_points if progress.fails_call],
        }
        phrases = []
        for name, group in groups.items():
            not_made_count = sum(progress.outcome is Outcome.NOT_MADE for progress in group)
            if not_made_count:
                phrases.append(f"{not_made_count:,} of {len(group):,} {name}")
        return f"left for a longer search: {', '.join(phrases)}" if phrases else ""

    def _describe_misses(self) -> list[str]:
        """Return lines on the faults at requests that have not had their whole effect."""
        attempts = self._at_requests(is_repetition=False) + self._at_requests(is_repetition=True)
        reasons = {
            Outcome.CUT_SHORT: "cut short, because the test ended without wait_until_healed",
            Outcome.WITHOUT_EFFECT: "without effect, because a request never arrived or no work returned",
            Outcome.MISSED: "missed, because a run did not repeat its baseline",
        }
        lines = []
        for outcome, reason in reasons.items():
            count = sum(progress.outcome is outcome for progress in attempts)
            if count:
                lines.append(f"{reason}: {_count(count, 'fault')} at requests")
        return lines

    def _describe_after_healing(self) -> str:
        phrases = []
        if self._requests_after_healing:
            phrases.append(_count(len(self._requests_after_healing), "distinct request"))
        if self._lines_after_healing:
            phrases.append(f"the file calls of {_count(len(self._lines_after_healing), 'line')}")
        return f"only after wait_until_healed, so without faults: {' and '.join(phrases)}" if phrases else ""

    def details(self) -> list[str]:
        """Return the lines for verbose output: the distinct requests, and the faults at other points."""
        lines = self._list_requests()
        counts = _hits_by_name(self._at_other_points(), order=())
        if counts:
            lines.append(f"at writes, syncs and sends: {', '.join(counts)}")
        untested_lines = self._writing_lines_without_crash()
        if untested_lines:
            lines.append(f"lines that write without a crash: {', '.join(map(str, untested_lines))}")
        return lines

    def _list_requests(self) -> list[str]:
        """Return a line for each distinct request, which names the planned faults that have not hit it."""
        missing_faults: dict[RequestKey, dict[str, None]] = {}
        for progress in self._at_requests(is_repetition=False):
            request = progress.attempt.points[0].request
            if request is not None and not progress.has_hit:
                missing_faults.setdefault(request.key, {})[progress.attempt.name] = None
        lines = []
        for key, text in self._requests.items():
            remark = f"  [lacks: {', '.join(missing_faults[key])}]" if key in missing_faults else ""
            lines.append(f"{text}{remark}")
        for text in self._requests_after_healing.values():
            lines.append(f"{text}  [only after wait_until_healed]")
        return lines

    def _writing_lines_without_crash(self) -> list[SourceLine]:
        """Return the lines of the user's own code that write or sync files, but have had no crash."""
        crashes = self._single_crashes()
        planned_lines = _lines_of_file_calls(crash.attempt.points[0] for crash in crashes)
        crashed_lines = _lines_of_file_calls(crash.attempt.points[0] for crash in crashes if crash.has_hit)
        return sorted((planned_lines | self._lines_after_healing) - crashed_lines)


def _hits_by_name(attempts: list[_Progress], order: Iterable[str]) -> list[str]:
    """Return a phrase such as "kill 3 of 8" for each name with attempts. Those in ``order`` come first."""
    by_name: dict[str, list[_Progress]] = {name: [] for name in order}
    for progress in attempts:
        by_name.setdefault(progress.attempt.name, []).append(progress)
    phrases = []
    for name, group in by_name.items():
        if group:
            phrases.append(f"{name} {sum(progress.has_hit for progress in group):,} of {len(group):,}")
    return phrases


def _requests_at(points: Sequence[FaultPoint]) -> dict[RequestKey, str]:
    """Return text such as "w1, w2: Redis SET lock" for each distinct request at these points."""
    texts = {}
    for group in group_equal_requests(points).values():
        request = group[0].request
        assert request is not None
        if request.effect is not Effect.AWAIT:
            is_call = request.effect is Effect.CALL  # its point is on the callee
            hosts = sorted({point.io.peer if is_call else point.io.host for point in group})
            texts[request.key] = f"{', '.join(hosts)}: {request.text}"
    return texts


def _lines_of_file_calls(points: Iterable[FaultPoint]) -> set[SourceLine]:
    """Return the lines of the user's own code that lead to the writes and syncs at these points."""
    return {point.io.line for point in points if point.is_file_call and point.io.line is not None}


def _count(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}s"
