"""Check a recorded history against a user's class, for ``tercet check --model FILE.py:CLASS``.

Each operation becomes a call like those that ``History.record`` stores, so the models and the search are
those of ``History.check``. Each key is a separate instance of the class.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from tercet.net.startup.state_machine_loader import import_file

from ..checkers.greedy import search_greedily
from ..checkers.verdict import Budget, Limits, Verdict
from ..history.edn import Map, parse
from ..history.format import History, Operation, Response, Term, Txn
from ..history.timeline import describe
from ..workloads.user import require_assertions
from .history import _NO_DEPENDENT_CALL, MODEL_BUGS, _Call, _ClassModel, _probable_readers
from .read_values import excluded_writers


def load_model(spec: str) -> Callable[[], object]:
    """Return the class that ``FILE.py:CLASS`` names. Raise ``ValueError`` unless it can be instantiated."""
    file, _, name = spec.rpartition(":")
    require_assertions(file)
    try:
        factory: Callable[[], object] = getattr(import_file(file), name)
        factory()
    except (Exception, SystemExit) as error:
        raise ValueError(f"cannot load {spec}: {type(error).__name__}: {error}") from error
    return factory


def check_against_class(history: History, factory: Callable[[], object], limits: Limits) -> Verdict:
    """Return the verdict of the first invalid key, or else of an undecided one, or else of the history.

    Raises:
        ValueError: The class does not fit the operations, or a contradiction may be its own fault.
    """
    if history.watches or history.header.initial is not None:
        raise ValueError("a class cannot check a history that has watches or an initial value")
    operations_by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in sorted(history.operations, key=lambda operation: operation.invoke):
        operations_by_key[operation.key].append(operation)
    # In Jepsen, the completion of an operation without a result repeats the value of its invocation.
    kinds_with_results = {
        call.f for call in history.operations if call.outcome == "ok" and call.result != call.value
    }
    budget = Budget(limits)
    total = len(history)
    verdict = Verdict(verdict="valid", checker=factory.__name__, checked=total)
    has_evidence = False
    for key, operations in operations_by_key.items():
        budget.states = 0  # the previous search has released its memory
        model = _ClassModel(factory, budget)
        instance = factory()
        calls = [
            _as_call(operation, model, instance, has_result=operation.f in kinds_with_results)
            for operation in operations
        ]
        failure = _search(model, budget, operations, calls)
        if failure is None:
            has_evidence = has_evidence or model.has_dependent_call()
            continue
        verdict = replace(failure, key=key)
        if verdict.verdict == "invalid":
            break
    if verdict.verdict == "valid" and not has_evidence:
        verdict = replace(verdict, verdict="unknown", reason=f"nothing to check: {_NO_DEPENDENT_CALL}")
    return replace(verdict, total=total, steps=budget.steps)


def _search(
    model: _ClassModel, budget: Budget, recorded: Sequence[Operation], calls: list[_Call]
) -> Verdict | None:
    """Return None if some order explains the calls of one key. ``recorded`` has the operation of each."""
    effective = [call for call in calls if call.outcome != "fail"]
    # ``process`` is unused by the search, so it can identify an operation even if two have equal times.
    operations = [
        replace(model.add_call(call), process=index)
        for index, call in enumerate(calls)
        if call.outcome != "fail"
    ]
    finding = search_greedily(operations, model, budget, _probable_readers(effective))
    if finding.blocked is None:
        return None
    if finding.verdict == "unknown":
        return Verdict(verdict="unknown", checker=model.name, reason=finding.reason)
    model.require_suitable()
    for error_type, error in model.errors.items():
        if issubclass(error_type, MODEL_BUGS):
            raise ValueError(f"the model {model.name} raised {error}; fix it, or forbid the call with assert")

    culprit = recorded[finding.blocked.process]
    reason = (
        f"cannot linearize the {describe(culprit)} of process {culprit.process} "
        f"that returned at {culprit.returned}"
    )
    if model.last_error:
        reason += f"; in some order, the model raised {model.last_error}"
    shown = {operation.process for operation in finding.context}
    shown.update(excluded_writers(calls, calls[finding.blocked.process]))
    return Verdict(
        verdict="invalid",
        checker=model.name,
        property="linearizability",
        reason=reason,
        process=culprit.process,
        time=culprit.returned or 0,  # the core may end later, with a write that began too late
        core=tuple(recorded[index] for index in sorted(shown)),
        checked=sum(call.returned is not None and call.returned < culprit.invoke for call in recorded),
    )


def _as_call(operation: Operation, model: _ClassModel, instance: object, *, has_result: bool) -> _Call:
    """Convert an operation to a call of a method of ``instance``, or raise ``ValueError``."""
    name = operation.f.replace("-", "_")
    model.validate(replace(operation, f=name))
    value = _python_value(operation.value)
    return _Call(
        host="",
        name=name,
        args=_arguments(f"{model.name}.{name}", getattr(instance, name), value),
        kwargs={},
        invoke=operation.invoke,
        returned=operation.returned,
        outcome=operation.outcome,
        result=_python_value(operation.result),
        is_from_file=True,
        repeats_argument=not has_result and value is not None,
    )


def _arguments(name: str, method: Callable[..., object], value: object) -> tuple[object, ...]:
    """Return the first that the method accepts: nothing for None, the value, or the items of a list."""
    candidates: list[tuple[object, ...]] = [(), (None,)] if value is None else [(value,)]
    if isinstance(value, list):
        candidates.append(tuple(value))
    signature = inspect.signature(method)
    for arguments in candidates:
        with suppress(TypeError):
            signature.bind(*arguments)
            return arguments
    raise ValueError(f"{name}{signature} cannot be called with the value {value!r:.100}")


def _python_value(value: object) -> Any:
    """Convert a value of a history, or an EDN form, to Python's own types."""
    if isinstance(value, Txn | Response):
        raise ValueError("a class cannot check etcd's transactions and responses; omit --model")
    if isinstance(value, Map):
        return {_hashable(parse(key)[0]): _python_value(item) for key, item in value.fields.items()}
    if isinstance(value, list | tuple):
        return list(map(_python_value, value))
    if not isinstance(value, Term):
        return value
    if value.text.startswith(("[", "{")):
        return _python_value(parse(value.text)[0])
    if value.text.startswith("#{"):
        return set(map(_hashable, parse(value.text[2:-1])))
    if value.text in ("true", "false"):
        return value.text == "true"
    with suppress(ValueError):
        return float(value.text)
    return value.text.removeprefix(":")


def _hashable(form: object) -> object:
    """Convert a key of a map or an element of a set. A vector becomes a tuple."""
    value = tuple(map(_hashable, form)) if isinstance(form, list) else _python_value(form)
    if isinstance(value, dict | set):
        raise ValueError(f"{value!r:.100} cannot be a key of a dict or an element of a set")
    return value
