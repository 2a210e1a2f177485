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
from .models import MODELS, Counter, Register
from .user import check_user_workload
from .v2 import check_v2, validate_v2
from .verdict import Limits, Verdict
from .watch import check_watches

__all__ = ["MODEL_NAMES", "check_history", "validate_operation"]

MODEL_NAMES = ("etcd", "user", "v2", *sorted(MODELS))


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
    """Return the model to use. Only a search model can replace the header's, and not "v2" or "user"."""
    name = model or header.model
    if name not in MODEL_NAMES:
        raise ValueError(f"unknown model {name!r}: need one of {', '.join(MODEL_NAMES)}")
    if name != header.model and (name not in MODELS or header.model in ("v2", "user")):
        raise ValueError(f"the {name} model does not fit a history of the {header.model} model")
    return name


def check_history(
    history: History, model: str | None = None, limits: Limits | None = None, *, core: bool = True
) -> Verdict:
    """Check a history. If ``model`` is None, use the model in its header.

    Raises:
        ValueError: The model is unknown or does not support an operation.
    """
    if history.header.features:
        inline = check_features(history)
        retention = check_retention(history)
        if inline.verdict != "invalid" and retention.verdict == "invalid":
            inline = retention
        rest = tuple(operation for operation in history.operations if not is_feature_operation(operation))
        main = _check_main(msgspec.structs.replace(history, operations=rest), model, limits, core=core)
        return main if main.verdict == "invalid" or inline.verdict == "valid" else inline
    return _check_main(history, model, limits, core=core)


def _check_main(history: History, model: str | None, limits: Limits | None, *, core: bool) -> Verdict:
    """Check the operations that do not belong to a feature workload."""
    name = _model_name(model, history.header)
    if name == "etcd":
        return _check_etcd(history, limits)
    if name == "v2":
        return check_v2(history)
    if name == "user":
        return check_user_workload(history)
    if history.watches:
        raise ValueError(f"the {name} model does not support watches")
    chosen = MODELS[name]
    if history.header.initial is not None:
        if not isinstance(chosen, Register | Counter):
            raise ValueError(f"the {name} model has no initial value")
        chosen = type(chosen)(history.header.initial)
    return check_linearizable(history.operations, chosen, limits, core=core)


def _check_etcd(history: History, limits: Limits | None) -> Verdict:
    """Check the key-value operations, then check watches, errors, hashes and leases against the result."""
    found = examine(history, limits)
    if found.verdict.verdict != "valid" or found.facts is None:
        return found.verdict
    others = (
        check_watches(history, found),
        check_errors(history),
        check_hashes(history),
        *([check_leases(history)] if any(o.f == "grant" for o in history.operations) else ()),
    )
    invalid = [verdict for verdict in others if verdict.verdict == "invalid"]
    unknown = [verdict for verdict in others if verdict.verdict == "unknown"]
    return (*invalid, *unknown, found.verdict)[0]
