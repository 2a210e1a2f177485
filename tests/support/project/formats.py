"""Derive Tercet's stored and transmitted formats from its code, and compare them with ``formats.txt``.

A format is a set of lines: one for each field of a decoded type, binary layout, named byte string, file name
and peer call. ``formats.txt`` lists the lines that each combination of versions has added and removed.
``python -m tests.support.project.formats`` appends to it, but only changes that have their new versions.
"""

from __future__ import annotations

import ast
import re
import struct
from enum import Enum, IntEnum
from importlib import import_module
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from google.protobuf.message import Message
from msgspec import inspect as types

from tercet.core.apply_version import SUPPORTED
from tercet.core.data_format import BACKUP_FORMAT, DATA_FORMAT
from tercet.core.remote.packets import CALLS_VERSION
from tercet.core.wire.peer import FORMAT_VERSION
from tercet.net.statemachine.admin.export_file import EXPORT_FORMAT

from tests.support.paths import ROOT, TESTS

RECORD = TESTS / "project" / "formats.txt"
VERSIONS = {
    "apply": SUPPORTED[-1],
    "data": DATA_FORMAT,
    "peer": FORMAT_VERSION,
    "backup": BACKUP_FORMAT,
    "export": EXPORT_FORMAT,
    "calls": CALLS_VERSION,
}


class Part(NamedTuple):
    versions: str  # those that cover it
    modules: str  # prefixes of paths


PARTS = {
    "files": Part(
        "data",
        """core/data_paths core/wal/ net/background/compactor net/config/data_directory
        net/config/side_files net/real/backend
        net/config/member_config net/startup/ net/storage/committer net/storage/wal
        net/statemachine/calls/crash_guard net/proxies/v2/endpoints net/real/user_code""",
    ),
    # A leader sends the rows of its backend as a snapshot.
    "backend": Part(
        "data peer",
        """core/alarms core/auth/store core/auth/tokens core/auth/values core/backend_schema
        core/incarnation.py core/lease/ core/members core/mvcc/chunks core/mvcc/record core/row_key
        core/versions""",
    ),
    "v2": Part("data peer backup", "core/v2/"),
    "machines": Part("data peer backup export", "net/statemachine/ net/values/"),
    "backup": Part("backup", "core/etcd/schema core/etcd/bbolt/format"),
    "export": Part("export", "net/statemachine/admin/export_file"),
    "calls": Part("calls", "core/remote/ net/client/remote/failure net/client/remote/signature"),
    "served": Part("data backup", "core/remote/keys net/client/remote/served_class"),
    "log": Part(
        "apply",
        """core/apply_version core/auth/commands core/command core/force_new_cluster core/machine
        core/raft/types""",
    ),
    "peer": Part(
        "peer",
        """core/mvcc/hashing core/state_hash core/wire/peer net/background/ net/membership/ net/replica/
        net/peers/ net/server/console/ net/server/machines/ net/server/reporter
        net/server/services/cluster.py net/server/services/renewals net/server/services/traffic
        net/statemachine/calls/requests net/storage/defrag_turns""",
    ),
}
#: The modules that encode, decode or write something, but define none of those formats.
EXEMPT = {
    "another project's format": """core/etcd/ core/wire/grpc core/wire/http2/ net/common/portable net/proxies/
        net/membership/discovery net/server/http/ net/server/v2/ net/tls/""",
    "for users": "core/trace net/cli/ net/client/ net/membership/recovery_hints net/telemetry/",
    "only in memory": "core/raft/log core/raft/state net/replica/verdict",
    "uses the definitions of other modules": """net/real/disk net/server/diagnostics/ net/world
        net/server/services/machine_ net/statemachine/admin/backup_rows net/statemachine/admin/inspection
        net/statemachine/admin/job_descriptions net/statemachine/admin/key_selection
        net/statemachine/admin/preview net/statemachine/classes/method_info net/values/large_integers
        net/values/sender_values""",
}
#: By their modules, the types of the part "machines" that a call between processes also sends, as bytes.
_SENT_IN_CALLS = {"statemachine.errors": "_Exception", "values.call_types": "Description"}
#: The values of each local variable that is decoded as a type.
_VARIABLE_TYPES = {
    "response_type": ["_KeysHash", "_StateHashes"],
    "body_type": ["Hello", "Welcome", "Open", "Accept", "Close", "Report"],
    "cls": ["Incarnation"],
    "kind": ["User", "Role"],
    "form": ["_ByName", "_ByPosition"],
}
#: The names of the constants in those parts that are neither stored nor sent, or are listed as calls.
_NOT_IN_A_FORMAT = re.compile(r"BLANK|ZEROS|CONSOLE_HEADER|SCRIPTS_PATH|.*(ATTRIBUTE|METHOD|METRICS|RULE)")
_USES_A_FORMAT = re.compile(
    r"msgpack\.|msgspec\.msgpack|json\.(decode|Decoder)\(|import struct\b|from struct |\.write_at(omic)?\("
)


class Formats(NamedTuple):
    versions: dict[str, int]
    lines: set[str]  # each starts with the name of its part


class ModuleFormat:
    """The ``lines`` of one module. They do not name it, so that a definition can move."""

    def __init__(self, source: str, namespace: dict[str, Any]) -> None:
        self.lines: set[str] = set()
        self._namespace = namespace
        self._visited: set[object] = set()
        tree = ast.parse(source)
        for statement in tree.body:
            match statement:
                case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)) | ast.ClassDef(name):
                    self._add_definition(name.lstrip("_"), namespace[name])
        for node in ast.walk(tree):
            if isinstance(node, ast.Call):
                self._add_call(node)
            elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
                self._add_path([node.right])
            elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                value = getattr(namespace.get(node.value.id), node.attr, None)
                if isinstance(value, type) and issubclass(value, Message):
                    self._add_message(value.DESCRIPTOR)

    def _add_definition(self, name: str, value: Any) -> None:
        if _NOT_IN_A_FORMAT.fullmatch(name):
            return
        if isinstance(value, struct.Struct):
            self.lines.add(f"{name} = struct {value.format}")
        elif isinstance(value, bytes) or (isinstance(value, str) and " " not in value):
            self.lines.add(f"{name} = {value!r}")
        elif isinstance(value, type) and issubclass(value, IntEnum):
            self._add_enum(value)

    def _add_call(self, call: ast.Call) -> None:
        function = ast.unparse(call.func)
        if function.endswith("calls.register"):
            self.lines.add(f"call {self._evaluate(ast.unparse(call.args[0]))}")
        elif function == "posixpath.join":
            self._add_path(call.args)
        elif function.startswith("SideFile"):
            self._add_path(call.args[:1])
        elif re.search(r"\b(Decoder|decode)$", function):
            decoded = call.args[:1] if function.endswith("Decoder") else []
            for node in decoded + [keyword.value for keyword in call.keywords if keyword.arg == "type"]:
                for expression in _VARIABLE_TYPES.get(ast.unparse(node), [ast.unparse(node)]):
                    names = self._describe(types.type_info(self._evaluate(expression)))
                    self.lines.update(f"decodes {name}" for name in names)

    def _add_path(self, parts: list[ast.expr]) -> None:
        for part in parts:
            if isinstance(part, ast.JoinedStr):
                self._add_path(part.values)
            elif isinstance(part, ast.Constant) and isinstance(part.value, str):
                self.lines.add(f"path {part.value!r}")

    def _evaluate(self, expression: str) -> Any:
        """Raises ``NameError`` for a local variable: add it to ``_VARIABLE_TYPES``."""
        return eval(expression, self._namespace)

    def _describe(self, info: Any) -> list[str]:
        """Add the classes in a type, and return its name: one per alternative, so a new one is a new line."""
        if isinstance(info, types.UnionType):
            return [name for alternative in info.types for name in self._describe(alternative)]
        if isinstance(info, types.LiteralType):
            return [repr(value) for value in info.values]
        if hasattr(info, "cls"):
            self._add_class(info)
            return [info.cls.__name__.lstrip("_")]
        parameters = []
        for name, value in msgspec.structs.asdict(info).items():
            for item in value if isinstance(value, tuple) else [value]:
                if isinstance(item, types.Type):
                    parameters.append(self._describe(item))
                elif item is not None:
                    parameters.append([f"{name}={item}"])
        kind = type(info).__name__.removesuffix("Type").lower()
        return [f"{kind}[{', '.join(names)}]" if names else kind for names in product(*parameters)]

    def _add_class(self, info: Any) -> None:
        if info.cls in self._visited:
            return
        self._visited.add(info.cls)
        if isinstance(info, types.EnumType):
            self._add_enum(info.cls)
            return
        name = info.cls.__name__.lstrip("_")
        is_array = isinstance(info, types.NamedTupleType) or getattr(info, "array_like", False)
        # With this number, a new field without a default changes a line, and is more than an addition.
        required = sum(field.required for field in info.fields)
        tag = getattr(info, "tag", None)
        self.lines.add(f"{name}: {'array' if is_array else 'map'}, tag {tag!r}, {required} required")
        for position, field in enumerate(info.fields):
            place = f"{name}[{position}] {field.name}" if is_array else f"{name}[{field.encode_name!r}]"
            default = ""
            if field.default is not msgspec.NODEFAULT and isinstance(
                field.default, int | float | str | bytes
            ):
                default = f" = {msgspec.json.encode(field.default).decode()}"
            self.lines.update(f"{place}: {kind}{default}" for kind in self._describe(field.type))

    def _add_enum(self, enum: type[Enum]) -> None:
        self.lines.update(f"{enum.__name__.lstrip('_')}.{member.name} = {member.value!r}" for member in enum)

    def _add_message(self, message: Any) -> None:
        if message in self._visited:
            return
        self._visited.add(message)
        for field in message.fields:
            nested = field.message_type or field.enum_type
            kind = ("repeated " if field.is_repeated else "") + (
                nested.name if nested else f"type {field.type}"
            )
            self.lines.add(f"proto {message.name}[{field.number}] {field.name}: {kind}")
            if field.message_type:
                self._add_message(nested)
            elif field.enum_type:
                self.lines.update(
                    f"proto {nested.name}.{value.name} = {value.number}" for value in nested.values
                )


def _owner_of(path: str) -> str | None:
    """Return the key of ``PARTS`` or ``EXEMPT`` that has the longest prefix of ``path``."""
    tables = EXEMPT | {name: part.modules for name, part in PARTS.items()}
    owners = {prefix: name for name, prefixes in tables.items() for prefix in prefixes.split()}
    return owners.get(max(filter(path.startswith, owners), key=len, default=""))


def current() -> Formats:
    """Return the formats of this build. Fail if a module that may define one is not classified."""
    lines = set()
    unclassified = []
    for file in [*(ROOT / "core").rglob("*.py"), *(ROOT / "net").rglob("*.py")]:
        path = file.relative_to(ROOT).as_posix()
        source = file.read_text()
        owner = _owner_of(path)
        if owner in PARTS:
            name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            module = ModuleFormat(source, vars(import_module(f"tercet.{name}")))
            for line in module.lines:
                part = {"call": "peer", "path": "files"}.get(line.split()[0], owner)
                lines.add(f"{part} {line}")
        elif "calls.register(" in source or (owner is None and _USES_A_FORMAT.search(source)):
            unclassified.append(path)
    for name, kind in _SENT_IN_CALLS.items():
        module = ModuleFormat(f"Decoder({kind})", vars(import_module(f"tercet.net.{name}")))
        lines.update(f"calls {line}" for line in module.lines)
    assert not unclassified, f"add these modules to PARTS or EXEMPT in {__file__}: {unclassified}"
    return Formats(VERSIONS, lines)


def differences(old: Formats, new: Formats) -> list[str]:
    removed = [f"- {line}" for line in sorted(old.lines - new.lines)]
    return removed + [f"+ {line}" for line in sorted(new.lines - old.lines)]


def unversioned(old: Formats, new: Formats) -> list[str]:
    """Return the differences that lack a new version, each with the versions that it needs."""
    raised = {name for name, number in new.versions.items() if number > old.versions.get(name, 0)}
    problems = []
    for difference in differences(old, new):
        sign, part, _ = difference.split(" ", 2)
        missing = [name for name in PARTS[part].versions.split() if name not in raised]
        # Members use an addition once its apply version is active. An export does not record that version.
        is_gated = sign == "+" and "apply" in raised and part != "export"
        if missing and not is_gated:
            problems.append(f"{difference}  (versions: {', '.join(missing)})")
    return problems


def recorded(path: Path = RECORD) -> Formats:
    """Return the formats after the last section of the record."""
    formats = Formats({}, set())
    for line in path.read_text().splitlines():
        sign, _, text = line.partition(" ")
        if sign == "versions":
            formats.versions.update(msgspec.json.decode(text))
        elif sign == "+":
            formats.lines.add(text)
        elif sign == "-":
            formats.lines.remove(text)
    return formats


def check_versioned(old: Formats, new: Formats) -> None:
    problems = unversioned(old, new)
    advice = "These formats have changed without a new version; see 'Change a format' in CONTRIBUTING.md:"
    assert not problems, "\n".join([advice, *problems])


def record(new: Formats, path: Path = RECORD) -> None:
    """Append a section for new versions. Fail, and write nothing, if a change lacks its version."""
    old = recorded(path)
    check_versioned(old, new)
    if new != old:
        section = ["", f"versions {msgspec.json.encode(new.versions).decode()}", *differences(old, new), ""]
        path.write_text(path.read_text() + "\n".join(section))


if __name__ == "__main__":
    record(current())
