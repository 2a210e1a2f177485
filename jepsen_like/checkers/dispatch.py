"""Check any history against its model, selecting the checkers from the header.

etcd histories get the revision-guided check and the watch guarantees. v2 API histories are checked by index.
Other models use the linearizability search.
"""

from __future__ import annotations

import msgspec

from ..history.format import Header, History, Operation
from .auto_compaction import check_retention
from .errors import check_errors
from .etcd import examine
from .etcd_evidence import validate_etcd
from .hash_kv import check_hashes
from .inline import check_features, is_feature_operation
from .lease import check_leases
from .linearizable import check_linearizable
from .load import check_load
from .models import MODELS, Counter, Register
from .user import check_user_workload
from .v2 import check_v2, validate_v2
from .verdict import Limits, Verdict
from .watch import check_watches

MODEL_NAMES = ("etcd", "load", "user", "v2", *sorted(MODELS))


def validate_operation(model: str | None, header: Header, operation: Operation) -> None:
    """Raise ``ValueError`` unless the model understands the operation; None is the header's model."""
    name = _model_name(model, header)
    if header.features and is_feature_operation(operation):
        return
    if name == "etcd":
        validate_etcd(operation)
    elif name == "v2":
        validate_v2(operation)
    elif name in MODELS:
        MODELS[name].validate(operation)


def _model_name(model: str | None, header: Header) -> str:
    """Return the name of the model to use. Raise ``ValueError`` if it does not fit the history.

    Only a model in ``MODELS`` can replace the header's, and nothing can replace "load", "v2" or "user".
    """
    name = model or header.model
    if name not in MODEL_NAMES:
        raise ValueError(f"unknown model {name!r}: need one of {', '.join(MODEL_NAMES)}")
    if name != header.model and (name not in MODELS or header.model in ("load", "v2", "user")):
        raise ValueError(f"the {name} model does not fit a history of the {header.model} model")
    return name


def check_history(
    history: History, model: str | None = None, limits: Limits | None = None, *, core: bool = True
) -> Verdict:
    """Check a history. If ``model`` is None, use the model in its header.

    With feature workloads, the main operations, the features and the retention are checked separately. The
    first invalid verdict is returned. Without one, the result is unknown if either of the first two is.

    Raises:
        ValueError: The model is unknown or does not support an operation.
    """
    if not history.header.features:
        return _check_main(history, model, limits, core=core)
    features = check_features(history)
    retention = check_retention(history)
    main_operations = tuple(call for call in history.operations if not is_feature_operation(call))
    main = _check_main(msgspec.structs.replace(history, operations=main_operations), model, limits, core=core)
    for verdict in (main, features, retention):
        if verdict.verdict == "invalid":
            return verdict
    return features if features.verdict == "unknown" else main


def _check_main(history: History, model: str | None, limits: Limits | None, *, core: bool) -> Verdict:
    """Check the operations that do not belong to a feature workload."""
    name = _model_name(model, history.header)
    if name == "etcd":
        return _check_etcd(history, limits)
    if name == "v2":
        return check_v2(history)
    if name == "load":
        return check_load(history)
    if name == "user":
        return check_user_workload(history)
    if history.watches:
        raise ValueError(f"the {name} model does not support watches")
    specification = MODELS[name]
    if history.header.initial is not None:
        if not isinstance(specification, Register | Counter):
            raise ValueError(f"the {name} model has no initial value")
        specification = type(specification)(history.header.initial)
    return check_linearizable(history.operations, specification, limits, core=core)


def _check_etcd(history: History, limits: Limits | None) -> Verdict:
    """Check the key-value operations, then check watches, errors, hashes and leases against the result.

    Return the first invalid verdict, or else the first unknown one.
    """
    key_values = examine(history, limits)
    if key_values.verdict.verdict != "valid" or key_values.evidence is None:
        return key_values.verdict
    dependent_verdicts = [check_watches(history, key_values), check_errors(history), check_hashes(history)]
    if any(operation.f == "grant" for operation in history.operations):
        dependent_verdicts.append(check_leases(history))
    for status in ("invalid", "unknown"):
        for verdict in dependent_verdicts:
            if verdict.verdict == status:
                return verdict
    return key_values.verdict
