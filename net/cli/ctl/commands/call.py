"""``call``: invoke user state machines. This command is a Tercet extension."""

from __future__ import annotations

import json
from typing import Any

from tercet.core.wire.proto import machines_pb2 as rpc

from ..blocking_client import call_once
from ..context import Context
from ..output import write

__all__ = ["call"]


def call(context: Context) -> None:
    """Run ``call MACHINE.METHOD [ARGUMENT ...]``, or list the methods if there are no arguments."""
    settings = context.settings()
    if not context.arguments:
        path = "/tercetpb.Machines/List"
        write(_listing(call_once(settings, path, rpc.ListMachinesRequest(), rpc.ListMachinesResponse)))
        return
    name, dot, method = context.arguments[0].partition(".")
    context.require(
        bool(dot and name and method), "call needs MACHINE.METHOD; without arguments it lists them"
    )
    arguments = json.dumps([_argument(word) for word in context.arguments[1:]])
    request = rpc.CallRequest(machine=name, method=method, arguments=arguments)
    found = call_once(settings, "/tercetpb.Machines/Call", request, rpc.CallResponse).result
    if context.text("write-out") == "simple":
        result = json.loads(found)
        found = "OK" if result is None else result if isinstance(result, str) else found
    write(f"{found}\n")


def _argument(word: str) -> Any:
    """Parse an argument as JSON, falling back to plain text."""
    try:
        return json.loads(word)
    except ValueError:
        return word


def _listing(found: rpc.ListMachinesResponse) -> str:
    if not found.machines:
        return "no state machines: start the members with --machine FILE.py:CLASS\n"
    lines = []
    for machine in found.machines:
        state = f"version {machine.active_version} active" if machine.active_version else "not active yet"
        if not machine.version:
            state += "; this member lacks the class"
        elif not machine.is_active:
            is_old = machine.version < machine.active_version
            why = machine.problem or ("it forwards all calls" if is_old else "a majority must have it")
            state += f"; this member has version {machine.version}: {why}"
        lines.append(f"{machine.name}  {_first_line(machine.description)}  ({state})")
        shown = [f"  {machine.name}.{one.name}{one.signature}" for one in machine.methods]
        width = max(map(len, shown), default=0)
        lines += [
            f"{text:{width}}  {_first_line(one.description)}".rstrip()
            for text, one in zip(shown, machine.methods, strict=True)
        ]
    return "\n".join(lines) + "\n"


def _first_line(text: str) -> str:
    return text.partition("\n")[0]
