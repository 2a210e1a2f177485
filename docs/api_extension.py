"""A Griffe extension that prepares the public classes and functions for the pages in ``reference/api/``.

The reference shows each member that has a docstring, unless the docstring starts with "Internal".
"""

from __future__ import annotations

import dataclasses
import inspect
import re
import textwrap
from functools import partial
from typing import Any

import griffe

import tercet
import tercet.strategies

_LITERAL_BLOCK = re.compile(r"::\n\n((?: {4}.*\n?|\n)+)")


class PublicApi(griffe.Extension):
    """Removes internal names, and converts the examples from reStructuredText to Markdown."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        """Edit the public objects, once Griffe has read all modules."""
        public = {
            getattr(module, name): pkg.modules_collection[f"{module.__name__}.{name}"].final_target
            for module in (tercet, tercet.strategies)
            for name in module.__all__
        }
        for value, entry in public.items():
            # Another function creates ``connect_sync``, and ``UNFENCED`` has the docstring of its class.
            if entry.is_attribute and (callable(value) or value is tercet.UNFENCED):
                entry.docstring = griffe.Docstring(value.__doc__, parent=entry)
                entry.labels.clear()
            members = _merge_parts(entry) if value is tercet.Client else entry.members.values()
            if inspect.isclass(value):
                entry.bases = _nearest_public_base(value, entry, public)
            for member in (entry, *members):
                _prepare(member)


def _merge_parts(client: griffe.Class) -> list[Any]:
    """Show the methods of the internal bases of ``Client`` as its own, in order. Return all its members."""
    parts = [client.mro()[-1], *client.resolved_bases, client]  # it starts with their common base
    members = [member for part in parts for member in part.members.values()]
    client.members = {
        member.name: member if member.parent is client else griffe.Alias(member.name, member, parent=client)
        for member in members
    }
    return members


def _nearest_public_base(kind: type, entry: griffe.Class, public: dict[object, Any]) -> list[Any]:
    """Return the first ancestor that means something to a user, or an empty list."""
    for base in kind.__mro__[1:-1]:
        if base in public:
            return [griffe.ExprName(base.__name__, public[base].parent)]
        if issubclass(base, BaseException) and base.__module__ == "builtins":
            return [base.__name__]
    return [base for base in entry.bases if base.canonical_path.startswith(("collections.", "hypothesis."))]


def _prepare(member: Any) -> None:
    if member.docstring is not None:
        text = member.docstring.value
        if text.startswith("Internal") or member.name == "__init__":  # the class describes the arguments
            member.docstring = None
        else:
            member.docstring.value = _LITERAL_BLOCK.sub(_fenced, text)
    member.labels -= {"abstractmethod", "dataclass"}
    if member.is_attribute:
        member.annotation = _without_aliases(member.annotation, member.modules_collection)
    elif member.is_function:
        if any(each.callable_path == "contextlib.asynccontextmanager" for each in member.decorators):
            member.labels.remove("async")  # the caller does not await it
            member.returns.left = griffe.ExprName("AbstractAsyncContextManager")
        member.returns = _without_aliases(member.returns, member.modules_collection)
        for parameter in member.parameters:
            parameter.annotation = _without_aliases(parameter.annotation, member.modules_collection)


def _fenced(block: re.Match[str]) -> str:
    return f":\n\n```python\n{textwrap.dedent(block[1]).strip()}\n```\n\n"


def _without_aliases(annotation: Any, modules: griffe.ModulesCollection) -> Any:
    """Replace each internal type alias, such as ``Schedule``, with its definition."""
    expand = partial(_without_aliases, modules=modules)
    match annotation:
        case griffe.ExprName(canonical_path=path) if path.startswith("tercet."):
            target = modules[path]
            if target.is_attribute and str(target.annotation) == "TypeAlias":
                return target.value
        case griffe.ExprAttribute(canonical_name="args" | "kwargs"):
            return str(annotation)  # or else ``P.args`` would be shortened to ``args``
        case griffe.ExprBinOp(left=left, right=right):
            return dataclasses.replace(annotation, left=expand(left), right=expand(right))
    return annotation
