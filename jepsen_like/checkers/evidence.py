"""The evidence behind a verdict: how the operations ended, and whether they have tested anything.

A history in which every read has failed is linearizable, whatever the system did. Its verdict is therefore
unknown. A contradiction needs no further evidence, so only a valid verdict is ever replaced.

Source: ``jepsen.checker/stats``, which also counts the outcomes of each kind of operation.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from ..history.format import History, Operation, Response, Txn
from .models import MODELS, register_state
from .verdict import Outcomes

_READS: Final = ("read", "get")
_WRITES: Final = ("write", "put", "append", "cas", "txn", "delete")
#: The most writes that a story shows besides the failing core, which they must not displace.
SHOWN_WRITES_MAX: Final = 10


def count_outcomes(operations: Iterable[Operation]) -> dict[str, Outcomes]:
    """Return the outcomes of each kind of operation, sorted by kind. Notes do not count."""
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for operation in operations:
        if not operation.is_note:
            counts[operation.f][operation.outcome] += 1
    return {kind: Outcomes(**counts[kind]) for kind in sorted(counts)}


def format_outcomes(outcomes: Mapping[str, Outcomes]) -> list[str]:
    """Return one line for each kind of operation."""
    return [
        f"{kind}: {count.ok} succeeded, {count.fail} failed, {count.info} unknown"
        for kind, count in outcomes.items()
    ]


def missing_campaign_evidence(outcomes: Mapping[str, Outcomes]) -> str:
    """Return why a campaign with these totals has not tested its reads or its writes, or "".

    The rule does not apply to each run, because the faults of a short one can prevent all of either.
    """
    for noun, kinds in (("read", _READS), ("write", _WRITES)):
        attempted = [outcomes[kind] for kind in kinds if kind in outcomes]
        if attempted and not any(count.ok for count in attempted):
            return f"no {noun} has succeeded in any run"
    return ""


def missing_evidence(history: History, model: str) -> str:
    """Return why a history without a contradiction has tested nothing in a built-in model, or ""."""
    if model in MODELS:
        return _missing_observation(history, model)
    # In these models, the response to a write has a revision or an index, which is checked without any read.
    if model in ("etcd", "v2"):
        writes = [call for call in history.operations if call.f not in _READS and not call.is_note]
        if writes and all(write.outcome == "fail" for write in writes):
            return "every write has failed"
    return ""


def _missing_observation(history: History, model_name: str) -> str:
    """Return "" if a read or a cas has succeeded on a key that had been written, or else what is missing."""
    model = MODELS[model_name]
    succeeded = [call for call in history.operations if call.outcome == "ok"]
    observations = [call for call in succeeded if call.f in (*_READS, "cas")]
    if not observations:
        return "no read has succeeded"
    first_write_times: dict[str, int] = {}
    for call in sorted(succeeded, key=lambda call: call.invoke):
        if not model.is_read_only(call):
            first_write_times.setdefault(call.key, call.invoke)
    initial = model.initial() if history.header.initial is None else history.header.initial
    for call in observations:
        assert call.returned is not None
        if call.key in first_write_times and first_write_times[call.key] < call.returned:
            return ""
        if call.f in _READS and call.result not in (None, initial):  # an indeterminate write took effect
            return ""
    if first_write_times:
        return "no read has succeeded after a write of its key"
    return "no write is known to have taken effect"


def excluded_writes(operations: Sequence[Operation], core: Sequence[Operation]) -> list[Operation]:
    """Return the writes of the values that a failing core has read, if the checker had to exclude them.

    Such a write was recorded as failed, or began after the read had returned. It often explains the
    violation: a client may have recorded a timeout as a failure. Those closest to the core's end come first.
    """
    observed = {(key, value): call.returned or 0 for call in core for key, value in _values_read(call)}
    if not observed:
        return []
    writes_by_key: dict[str, list[tuple[Operation, object]]] = defaultdict(list)
    for call in operations:
        for key, value in _values_written(call):
            writes_by_key[key].append((call, value))
    excluded: list[Operation] = []
    for (key, value), read_end in observed.items():
        writes = [call for call, written in writes_by_key[key] if _may_produce(call, written, value)]
        earlier = [call for call in writes if call.invoke < read_end]
        failed = [call for call in earlier if call.outcome == "fail"]
        # Later writes matter only if no earlier one can have produced the value. So does a failed cas,
        # because most of them fail.
        excluded += writes if failed == earlier else [call for call in failed if call.f != "cas"]
    end = max(observed.values())
    return sorted(dict.fromkeys(excluded), key=lambda call: abs(call.invoke - end))


def _may_produce(write: Operation, written: object, value: object) -> bool:
    if write.f == "append":
        return str(written) in str(value)
    return write.f == "add" or written == value


def _values_read(call: Operation) -> Iterator[tuple[str, object]]:
    """Yield each key that an operation has observed, with its value."""
    if call.outcome != "ok":
        return
    if isinstance(call.result, Response):
        for response in (call.result, *call.result.responses):
            yield from ((kv.key, kv.value) for kv in response.kvs)
    elif call.f in _READS:
        yield call.key, register_state(call.result)
    elif call.f == "cas" and isinstance(call.value, tuple) and call.result is not False:
        yield call.key, call.value[0]


def _values_written(call: Operation) -> Iterator[tuple[str, object]]:
    """Yield each key that an operation has tried to write, with its value."""
    if isinstance(call.value, Txn):
        for request in (*call.value.then, *call.value.otherwise):
            yield from ((step.key, step.value) for step in request.flatten() if step.f == "put")
    elif call.f == "cas" and isinstance(call.value, tuple):
        yield call.key, call.value[-1]
    elif call.f not in _READS and call.value is not None and not call.is_note:
        yield call.key, register_state(call.value)
