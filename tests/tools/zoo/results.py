"""The result of searching for a planted bug, with the model checker or the simulator, and its table."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from tercet.jepsen_like.campaign.plan import Plan
from tercet.jepsen_like.mutations import MUTATIONS


class MutationResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result for one planted bug. The fields from ``violation`` on describe the failure, if any."""

    mutation: str
    found: bool
    seeds_tried: int  # the median over ``starts``
    cpu_seconds: float  # until found; the median over ``starts``
    worst_seconds: float  # CPU time of the slowest search
    starts: int = 1  # the number of independent searches
    exhaustive: str = ""  # moves and states of the exhaustive search, or why the bug has no scope for it
    violation: str = ""  # the violated rule, or the checker and the property
    reason: str = ""
    faults: int = 0  # the length of the schedule that found the bug
    shrunk_to: int = 0
    replays: int = 0
    replayed: bool = False  # the shrunk schedule gives the same digest and failure in all ``replays`` runs
    valid_without_mutation: bool = False  # the shrunk schedule passes on the unmodified code
    schedule: str = ""  # model checker: the shrunk schedule, for ``tercet explore --replay``
    plan: Plan | None = None  # simulator: the shrunk plan
    is_hypothetical: bool = False  # simulator: the campaign has found no run in which the violation happens

    @property
    def lacks_concrete_run(self) -> bool:
        """Whether the failure is hypothetical, although the bug has no reason for that."""
        return self.is_hypothetical and not MUTATIONS[self.mutation].stays_hypothetical

    @property
    def confirmed(self) -> bool:
        """Whether the bug was found, the failure replays, and the planted bug is its cause.

        A hypothetical failure counts only for a bug that has ``Mutation.stays_hypothetical``.
        """
        return self.found and self.replayed and self.valid_without_mutation and not self.lacks_concrete_run


def format_results(results: Sequence[MutationResult]) -> str:
    """Format at least one result as a table, followed by a summary line."""
    lines = _format_table(results)
    for result in results:
        if result.is_hypothetical:
            reason = MUTATIONS[result.mutation].stays_hypothetical or "NO REASON IS KNOWN"
            lines.append(f"{result.mutation} is only hypothetical: {reason}")
    found_count = sum(result.found for result in results)
    slowest_median = max(result.cpu_seconds for result in results)
    worst = max(result.worst_seconds for result in results)
    lines.append(
        f"{found_count} of {len(results)} found; CPU seconds over {results[0].starts} starting seeds: "
        f"slowest median {slowest_median:.1f}, worst {worst:.1f}"
    )
    return "\n".join(lines)


def _format_table(results: Sequence[MutationResult]) -> list[str]:
    """Return a heading, and a row for each bug with its search, its shrinking and its replays."""
    width = max(len(result.mutation) for result in results) + 2
    lines = [
        f"{'bug':<{width}}{'origin':<28}{'seeds':>7}{'median s':>10}{'worst s':>9}  {'violation':<42}"
        f"{'faults':>12}  {'replayed':<10}exhaustive: moves, states"
    ]
    for result in results:
        shrunk = ""
        replayed = "NOT FOUND"
        if result.found:
            shrunk = f"{result.faults} -> {result.shrunk_to}"
            replayed = f"{result.replays}/{result.replays}" if result.confirmed else "NO"
        lines.append(
            f"{result.mutation:<{width}}{MUTATIONS[result.mutation].origin:<28}{result.seeds_tried:>7}"
            f"{result.cpu_seconds:>10.2f}{result.worst_seconds:>9.2f}  {result.violation:<42}{shrunk:>12}  "
            f"{replayed:<10}{result.exhaustive or '-'}"
        )
    return lines
