"""``call``: invoke user state machines. This command is a Tercet extension."""

from __future__ import annotations

import json
from typing import Any

from tercet.core.wire.proto import machines_pb2 as rpc

from ..blocking_client import call_once
from ..context import Context
from ..output import write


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
    arguments = json.dumps([parse_argument(word) for word in context.arguments[1:]])
    request = rpc.CallRequest(machine=name, method=method, arguments=arguments)
    result = call_once(settings, "/tercetpb.Machines/Call", request, rpc.CallResponse).result
    if context.text("write-out") == "simple":
        result = _plain_text(result)
    write(f"{result}\n")


def _plain_text(result_json: str) -> str:
    """Return "OK" for null, a string without its quotes, and any other JSON value unchanged."""
    value = json.loads(result_json)
    if value is None:
        return "OK"
    return value if isinstance(value, str) else result_json


def parse_argument(word: str) -> Any:
    """Parse an argument as JSON, falling back to plain text."""
    try:
        value = json.loads(word)
        json.dumps([value])  # the request nests it one level deeper
    except (ValueError, RecursionError):
        return word
    return value


def _listing(response: rpc.ListMachinesResponse) -> str:
    """Return a line with the status of each state machine, followed by one for each of its methods."""
    if not response.machines:
        return "no state machines: start the members with --machine FILE.py:CLASS\n"
    lines = []
    for machine in response.machines:
        lines.append(f"{machine.name}  {_first_line(machine.description)}  ({_activation_state(machine)})")
        signatures = [f"  {machine.name}.{method.name}{method.signature}" for method in machine.methods]
        width = max(map(len, signatures), default=0)
        for signature, method in zip(signatures, machine.methods, strict=True):
            lines.append(f"{signature:{width}}  {_first_line(method.description)}".rstrip())
    return "\n".join(lines) + "\n"


def _activation_state(machine: rpc.MachineInfo) -> str:
    """Describe the version that is active in the cluster, and why this member does not run it, if so."""
    state = f"version {machine.active_version} active" if machine.active_version else "not active yet"
    if not machine.version:
        return f"{state}; this member lacks the class"
    if machine.is_active:
        return state
    if machine.problem:
        reason = machine.problem
    elif machine.version < machine.active_version:
        reason = "it forwards all calls"
    else:
        reason = "a majority must have it"
    return f"{state}; this member has version {machine.version}: {reason}"


def _first_line(text: str) -> str:
    return text.partition("\n")[0]
