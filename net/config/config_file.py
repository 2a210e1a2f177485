"""Read ``--config-file``: etcd's YAML keys, converted to flag values.

Scalars are read as text and typed by their flag. This accepts every spelling that Go's YAML library does
(``8e9``, ``0o17``, ``y``), where PyYAML's own typing differs. As in Go's JSON decoder, keys are
case-insensitive, and the last of two equal keys wins. An empty value selects the default.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NoReturn

import yaml

from .flag_table import FLAGS, PRINT_AND_EXIT, Flag, Kind, suggestion
from .flag_values import BOOLEAN_WORDS, flag_text, read_value, scalar_text, shown_value
from .goflags.go_format import parse_int, parse_uint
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
_SYNTAX_ADVICE: Final = 'use ordinary spaces, not tabs, and quote a value such as "*" or "[::1]:2380"'
#: A shorter duration without a unit was probably meant in seconds or milliseconds.
_NANOSECONDS_MIN: Final = 1_000_000  # Fixed: only decides what is logged.


class _Mapping(dict[Any, Any]):
    """A YAML mapping, with the keys that it has more than once."""

    repeated: tuple[str, ...] = ()


# Prefer libyaml: Go's scanner is a port of it, and both accept tabs between tokens.
class _TextLoader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]
    """Resolves only nulls and merge keys; every other plain scalar stays a string."""

    yaml_implicit_resolvers: Final = {
        first: [rule for rule in rules if rule[0].endswith((":null", ":merge"))]
        for first, rules in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


def _construct_mapping(loader: _TextLoader, node: yaml.MappingNode) -> _Mapping:
    # Count first: the construction adds the keys of "<<", which a mapping may override.
    counts = Counter(key.value for key, _ in node.value if isinstance(key, yaml.ScalarNode))
    mapping = _Mapping(loader.construct_mapping(node, deep=True))
    mapping.repeated = tuple(key for key, count in counts.items() if count > 1 and key != "<<")
    return mapping


def _reject_tag(_loader: _TextLoader, node: yaml.Node) -> NoReturn:
    """Reject a tag such as ``!ENV``. The message omits it, because it may be an unquoted password."""
    raise yaml.MarkedYAMLError(None, None, 'found a tag; quote a value that starts with "!"', node.start_mark)


_TextLoader.add_constructor("tag:yaml.org,2002:map", _construct_mapping)
_TextLoader.add_constructor(None, _reject_tag)
for _type in ("bool", "int", "float", "timestamp"):
    _TextLoader.add_constructor(f"tag:yaml.org,2002:{_type}", _TextLoader.construct_scalar)


def read_config_file(path: str, warnings: list[str]) -> dict[str, Value]:
    """Return the settings of the file's first document, by flag name. Ignored input adds to ``warnings``.

    Raises:
        FlagError: The file is unreadable or malformed, or a value does not fit its flag.
    """
    document = _load_first_document(path, warnings)
    if not document:
        warnings.append(f"{path} has no settings, so the member uses the defaults")
    repeated: list[str] = []
    values: dict[str, Value] = {}
    for key, value in _settings(document, "", repeated):
        flag = FLAGS.get(_NESTED.get(key, key))
        if key in ("secret", "secret-file"):  # with only a warning, the member would run without TLS
            raise FlagError(f"{path} cannot set {key}: set the variable TERCET_SECRET or TERCET_SECRET_FILE")
        if flag is None or flag.name in (*PRINT_AND_EXIT, "config-file"):
            hint = "" if flag else suggestion(key)
            warnings.append(f"unrecognized setting {key} in {path} is ignored{hint}")
        elif value not in (None, "", []):  # an empty value selects the default
            if flag.name in values:
                repeated.append(key)
            try:
                values[flag.name] = _convert(flag, value, warnings)
            except (TypeError, ValueError) as problem:
                shown = shown_value(flag, value)
                raise FlagError(f"invalid value {shown} for {key} in {path}: {problem}") from None
    warnings += [f"{path} sets {key} more than once, and only one of them is used" for key in repeated]
    return values


def _load_first_document(path: str, warnings: list[str]) -> Any:
    """Parse a YAML file. Return None if it is empty. Raises ``FlagError`` with etcd's wording."""
    try:
        with open(path, "rb") as file:  # runs before a World exists
            documents = yaml.load_all(file, _TextLoader)
            first = next(documents, None)
            with suppress(yaml.YAMLError):  # etcd does not read the rest, so it may be malformed
                if not any(documents):
                    return first
    except OSError as problem:
        raise FlagError(f"open {path}: {(problem.strerror or str(problem)).lower()}") from None
    except yaml.YAMLError as problem:
        text = " ".join(str(problem).split())
        raise FlagError(f"error converting YAML to JSON: yaml: {text}; {_SYNTAX_ADVICE}") from None
    warnings.append(f'{path} has several documents: the settings after "---" or "..." are ignored')
    return first


def _settings(mapping: Any, section: str, repeated: list[str]) -> Iterator[tuple[str, Any]]:
    """Yield the dotted path and the value of each setting in a section ("": the whole file).

    Of two settings for one flag, the one that etcd uses comes last. Repeated keys add to ``repeated``.
    """
    if mapping is None:
        return
    if not isinstance(mapping, _Mapping):
        raise FlagError(
            f"error unmarshaling JSON: need a mapping of names to values in {section or 'the file'}: "
            'write each setting as "name: value"'
        )
    prefix = f"{section}." if section else ""
    repeated += [prefix + key for key in mapping.repeated]
    paths = {key: f"{prefix}{key}".lower() for key in mapping}
    # etcd sorts the keys, so "name" overrides "Name". It reads "key-file" only in a section.
    for key in sorted(mapping, key=lambda key: (paths[key] in _SECTIONS, str(key))):
        if paths[key] in _SECTIONS:
            yield from _settings(mapping[key], paths[key], repeated)
        else:
            yield paths[key], mapping[key]


def _convert(flag: Flag, value: Any, warnings: list[str]) -> Value:
    """Convert a YAML value to the type of its flag. Raises ``TypeError`` or ``ValueError``."""
    if isinstance(value, _Mapping) and value.repeated:
        raise ValueError(f"it has the name {value.repeated[0]} twice")
    if isinstance(value, list) and flag.kind is Kind.LIST:
        return tuple(map(scalar_text, value))  # as in etcd, an item may contain commas
    text = flag_text(flag, value)
    integer = _integer(text)
    if flag.kind is Kind.BOOL:
        text = str(BOOLEAN_WORDS.get(text.lower(), text))
    elif flag.kind in (Kind.UINT, Kind.INT) and integer is not None:
        text = str(integer)
    elif flag.kind is Kind.DURATION and integer is not None and flag.group != "Tercet":
        if 0 < integer < _NANOSECONDS_MIN:
            warnings.append(
                f"{flag.name}: {text} means {integer} nanoseconds; write a unit, as in {integer}s"
            )
        text = f"{integer}ns"  # the only form that etcd reads
    return read_value(flag, text)


def _integer(text: str) -> int | None:
    """Parse an integer, or a float without a fraction: Helm writes large integers as ``8.589934592e+09``."""
    text = text.replace("_", "")
    for parse in (parse_int, parse_uint):
        with suppress(ValueError):
            return parse(text, 0)
    with suppress(ValueError):
        if (number := float(text)).is_integer():
            return int(number)
    return None
