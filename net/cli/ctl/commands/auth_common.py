"""Helpers shared by the user and role commands."""

from __future__ import annotations

from typing import Any

from tercet.core.wire.proto import rpc_pb2 as rpc

from ..blocking_client import call_once
from ..context import Context

__all__ = ["call_auth", "only_name", "show_named"]


def call_auth(context: Context, method: str, **fields: Any) -> Any:
    """Call a method of the Auth service with a request built from ``fields``."""
    request = getattr(rpc, f"Auth{method}Request")(**fields)
    response_type = getattr(rpc, f"Auth{method}Response")
    path = f"/etcdserverpb.Auth/{method}"
    return call_once(context.settings(), path, request, response_type, long_running=True)


def only_name(context: Context, command: str, wanted: str) -> str:
    """Return the command's single name argument."""
    context.require(len(context.arguments) == 1, f"{command} command requires {wanted} name as its argument")
    return context.arguments[0]


def show_named(context: Context, kind: str, method: str, field: str, name: str) -> None:
    """Call a method with one name and print the response."""
    context.show(kind, call_auth(context, method, **{field: name}), name)
