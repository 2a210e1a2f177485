"""Read ``--config-file``: etcd's YAML keys, converted to flag values.

Scalars are read as text and typed by their flag. This accepts every spelling that Go's YAML library does
(``8e9``, ``0o17``, ``y``), where PyYAML's own typing differs. As in Go's JSON decoder, keys are
case-insensitive. An empty value selects the default.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

import yaml

from .flag_table import FLAGS, PRINT_AND_EXIT, Flag, Kind, suggestion
from .flag_values import read_value
from .goflags.go_format import parse_int
from .goflags.parser import FlagError, Value

_TLS_KEYS: Final = (
    "cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file",
    "auto-tls",
)  # fmt: skip
_DISCOVERY_KEYS: Final = {
    "client": ("endpoints", "request-timeout", "dial-timeout", "keepalive-time", "keepalive-timeout"),
    "client.secure": ("cert", "key", "cacert", "insecure-transport", "insecure-skip-tls-verify"),
    "client.auth": ("password",),
}
#: Maps the dotted path of a nested key to its flag. Top-level keys are flag names.
_NESTED: Final[Mapping[str, str]] = {
    **{f"client-transport-security.{key}": key for key in _TLS_KEYS},
    "client-transport-security.allowed-cn": "client-cert-allowed-cn",
    "client-transport-security.allowed-hostname": "client-cert-allowed-hostname",
    "client-transport-security.crl-file": "client-crl-file",
    **{
        f"peer-transport-security.{key}": f"peer-{key}"
        for key in (*_TLS_KEYS, "crl-file", "skip-client-san-verification")
    },
    "peer-transport-security.allowed-cn": "peer-cert-allowed-cn",
    "peer-transport-security.allowed-hostname": "peer-cert-allowed-hostname",
    "socket-options.reuse-port": "socket-reuse-port",
    "socket-options.reuse-address": "socket-reuse-address",
    **{
        f"discovery-config.{section}.{key}": f"discovery-{key}"
        for section, keys in _DISCOVERY_KEYS.items()
        for key in keys
    },
    "discovery-config.client.auth.username": "discovery-user",
    "discovery-config.token": "discovery-token",
}
_SECTIONS: Final = frozenset(path.rpartition(".")[0] for path in _NESTED)
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "yes", "y", "on"), True),
    **dict.fromkeys(("false", "no", "n", "off"), False),
}


# Prefer libyaml: Go's scanner is a port of it, and both accept tabs between tokens.
class _TextLoader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]
    """Resolves only nulls and merge keys; every other plain scalar stays a string."""

    yaml_implicit_resolvers: Final = {
        first: [rule for rule in rules if rule[0].endswith((":null", ":merge"))]
        for first, rules in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


def read_config_file(path: str, warnings: list[str]) -> dict[str, Value]:
    """Return the settings of the file's first document, by flag name. Unknown keys add to ``warnings``.

    Raises:
        FlagError: The file is unreadable or malformed, or a value does not fit its flag.
    """
    document = _load_first_document(path)
    values: dict[str, Value] = {}
    for key, value in _settings(document, ""):
        flag_name = _NESTED.get(key, key)
        flag = FLAGS.get(flag_name)
        if key in ("secret", "secret-file"):  # with only a warning, the member would run without TLS
            raise FlagError(f"{path} cannot set {key}: set the variable TERCET_SECRET or TERCET_SECRET_FILE")
        if flag is None or flag.name in PRINT_AND_EXIT:
            hint = "" if flag else suggestion(key)
            warnings.append(f"unrecognized setting {key} in {path} is ignored{hint}")
        elif value not in (None, "", []):  # an empty value selects the default
            values[flag.name] = _convert(flag, value)
    return values


def _load_first_document(path: str) -> Any:
    """Parse a YAML file. Return None if it is empty. Raises ``FlagError`` with etcd's wording."""
    try:
        with open(path, "rb") as file:  # runs before a World exists
            return next(yaml.load_all(file, _TextLoader), None)
    except OSError as problem:
        raise FlagError(f"open {path}: {(problem.strerror or str(problem)).lower()}") from None
    except yaml.YAMLError as problem:
        raise FlagError(f"error converting YAML to JSON: yaml: {' '.join(str(problem).split())}") from None


def _settings(mapping: Any, section: str) -> Iterator[tuple[str, Any]]:
    """Yield the dotted path and the value of each setting in a section ("": the whole file)."""
    if mapping is None:
        return
    if not isinstance(mapping, dict):
        raise FlagError(
            f"error unmarshaling JSON: need a mapping of names to values in {section or 'the file'}"
        )
    for key, value in mapping.items():
        path = f"{section}.{key}".lower().removeprefix(".")
        if path in _SECTIONS:
            yield from _settings(value, path)
        else:
            yield path, value


def _convert(flag: Flag, value: Any) -> Value:
    """Convert a YAML value to the type of its flag. A duration without a unit is in nanoseconds."""
    if isinstance(value, dict):
        raise _mismatch(flag, "object", value)
    if isinstance(value, list) and flag.kind is Kind.LIST:
        return tuple(map(str, value))  # an item may contain commas
    text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    integer = _integer(text)
    if flag.kind is Kind.BOOL:
        if text.lower() not in _BOOLEANS:
            raise _mismatch(flag, "string" if integer is None else "number", value)
        return _BOOLEANS[text.lower()]
    if flag.kind is Kind.DURATION and integer is not None:
        text = f"{integer}ns"
    elif flag.kind in (Kind.UINT, Kind.INT):
        if integer is None:
            raise _mismatch(flag, "string", value)
        text = str(integer)
    try:
        return read_value(flag, text)
    except ValueError as problem:
        raise FlagError(f"unexpected error setting up {flag.name}: {problem}") from None


def _integer(text: str) -> int | None:
    """Parse an integer, or a float without a fraction: Helm writes large integers as ``8.589934592e+09``."""
    text = text.replace("_", "")
    with suppress(ValueError):
        return parse_int(text, 0)
    with suppress(ValueError):
        if (number := float(text)).is_integer():
            return int(number)
    return None


def _mismatch(flag: Flag, json_type: str, value: Any) -> FlagError:
    return FlagError(
        f"error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {json_type} into Go"
        f" struct field configYAML.{flag.name} of type {flag.kind.value} ({flag.name}: {value})"
    )
