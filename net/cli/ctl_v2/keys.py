"""The commands that read and write keys and directories."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ..ctl.output import write
from .client import Client, ClusterError, Request, Response, key_path
from .context import Context
from .errors import SERVER_ERROR, error, plain
from .printer import Event, Node, event_of, show_event

__all__ = [
    "get", "ls", "mk", "mkdir", "rm", "rmdir", "set_value", "setdir", "update", "updatedir",
]  # fmt: skip

_NEW: Final = {"prevExist": "false"}
_OLD: Final = {"prevExist": "true"}
_DIRECTORY: Final = {"dir": "true"}


def _request(client: Client, request: Request) -> Event:
    try:
        response: Response = client.send(request)
    except ClusterError as problem:
        raise error(problem.report, SERVER_ERROR) from None
    return event_of(response)


def _form(context: Context, value: str | None = None) -> dict[str, str]:
    """Return the form fields of a write: the value and the TTL, if set."""
    form = {} if value is None else {"value": value}
    seconds = context.number("ttl")
    return form | ({"ttl": str(seconds)} if seconds > 0 else {})


def _put(context: Context, query: Mapping[str, str], method: str = "PUT") -> None:
    client = context.client()
    path = key_path(context.key())
    form = _form(context, context.value())
    event = _request(client, Request(method, path, query, form, once=query is _NEW))
    show_event(event, context.output)


def set_value(context: Context) -> None:
    """Run ``set``, optionally conditional on the previous value or index."""
    value = context.text("swap-with-value")
    index = context.number("swap-with-index")
    _put(context, _conditions(value, index))


def _conditions(value: str, index: int) -> dict[str, str]:
    return ({"prevValue": value} if value else {}) | ({"prevIndex": str(index)} if index else {})


def mk(context: Context) -> None:
    """Run ``mk``: create a key, or an in-order key in a directory."""
    if context.flag("in-order"):
        _put(context, {}, "POST")
    else:
        _put(context, _NEW)


def update(context: Context) -> None:
    """Run ``update``: change an existing key."""
    _put(context, _OLD)


def _put_directory(context: Context, query: Mapping[str, str]) -> None:
    client = context.client()
    path = key_path(context.key())
    event = _request(
        client, Request("PUT", path, {**_DIRECTORY, **query}, _form(context), once=query is _NEW)
    )
    if context.output != "simple":
        show_event(event, context.output)


def mkdir(context: Context) -> None:
    """Run ``mkdir``: create a directory."""
    _put_directory(context, _NEW)


def setdir(context: Context) -> None:
    """Run ``setdir``: create a directory, replacing a key of the same name."""
    _put_directory(context, {})


def updatedir(context: Context) -> None:
    """Run ``updatedir``: change a directory's TTL."""
    _put_directory(context, _OLD)


def _delete(context: Context, query: Mapping[str, str]) -> None:
    client = context.client()
    event = _request(client, Request("DELETE", key_path(context.key()), query, once=True))
    if not event.node.dir or context.output != "simple":
        show_event(event, context.output)


def rm(context: Context) -> None:
    """Run ``rm``: delete a key or a directory, optionally recursively."""
    flags = {name: "true" for name in ("dir", "recursive") if context.flag(name)}
    _delete(context, flags | _conditions(context.text("with-value"), context.number("with-index")))


def rmdir(context: Context) -> None:
    """Run ``rmdir``: delete an empty directory."""
    _delete(context, _DIRECTORY)


def _read(client: Client, context: Context, key: str, recursive: bool = False) -> Event:
    flags = {"quorum": context.flag("quorum"), "recursive": recursive, "sorted": context.flag("sort")}
    query = {name: str(value).lower() for name, value in flags.items()}
    return _request(client, Request("GET", key_path(key), query))


def get(context: Context) -> None:
    """Run ``get``: print a key's value."""
    client = context.client()
    event = _read(client, context, context.key())
    if event.node.dir:
        raise plain(f"{event.node.key}: is a directory")
    show_event(event, context.output)


def ls(context: Context) -> None:
    """Run ``ls``: list a directory, or print the name of a key."""
    client = context.client()
    key = context.arguments[0] if context.arguments else "/"
    event = _read(client, context, key, context.flag("recursive"))
    if context.output != "simple":
        show_event(event, context.output)
        return
    names: list[str] = [] if event.node.dir else [event.node.key]
    _names(event.node, context.flag("p"), names)
    write("".join(f"{name}\n" for name in names))


def _names(directory: Node, mark: bool, names: list[str]) -> None:
    for node in directory.nodes or ():
        names.append(f"{node.key}/" if mark and node.dir else node.key)
        _names(node, mark, names)
