"""The trace of a hypothetical failure: the real steps up to the check, and then the assumed events."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from tercet.core.raft.state import RaftState, state_digest
from tercet.core.trace import Note, Record, Step, read_trace, write_trace
from tercet.sim.checkers.raft_probes import ProbeStep
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.run import Result

_PROBE = "the real run ends here; {0} gets invented events from now on"
_PROBE_WITH_SETTINGS = "the real run ends here; {0} gets other settings and invented events from now on"
_READ = "the real run ends here; suppose that {0} now receives a read"
_RECOVERY = "the real run ends here; suppose that {0} now has to recover from its disk"


def hypothetical_trace(trace: bytes, violation: Violation, result: Result) -> bytes:
    """Return a trace in which a note of the kind "hypothetical" separates real from invented records.

    Args:
        trace: The trace of the failed run, with its verdict.
        violation: The run's first violation, which is hypothetical.
    """
    decoded = read_trace(trace)
    verdicts = [record for record in decoded.records if isinstance(record, Note) and record.kind == "verdict"]
    violation_ns = verdicts[0].time_ns
    real = [
        record for record in decoded.records if record.time_ns <= violation_ns and record is not verdicts[0]
    ]
    # For a read or a recovery, the note alone states the assumption. Only a failed probe has invented steps.
    invented_steps: list[Step] = []
    if violation.property == "read linearizability":
        assumption = _READ
    elif violation.checker == Checker.INVARIANTS and result.failed_probe is not None:
        initial_state, probe_steps = result.failed_probe
        last_real_step, position = _step_to(initial_state, real)
        del real[position + 1 :]  # the probe continues from this step
        has_same_settings = probe_steps[0].before.config == initial_state.config
        assumption = _PROBE if has_same_settings else _PROBE_WITH_SETTINGS
        invented_steps += _records(probe_steps, last_real_step)
    else:
        assumption = _RECOVERY
    separator = Note(0, violation_ns, "hypothetical", assumption, (violation.host,))
    return write_trace(replace(decoded, records=(*real, separator, *invented_steps, *verdicts)))


def _step_to(state: RaftState, records: Sequence[Record]) -> tuple[Step, int]:
    """Return the last step that leads to ``state``, and its position."""
    digest = state_digest(state)
    for position, record in reversed(list(enumerate(records))):
        if isinstance(record, Step) and record.node == state.config.node_id and record.digest == digest:
            return record, position
    raise AssertionError("a probe branches from a recorded step")


def _records(steps: Sequence[ProbeStep], last: Step) -> Iterator[Step]:
    """Yield the records of a probe that follows the step ``last``. They take no time."""
    for sequence, step in enumerate(steps, last.sequence + 1):
        yield Step(last.node, sequence, last.time_ns, step.event, step.effects, state_digest(step.after))
