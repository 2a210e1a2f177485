"""A gRPC server whose responses a test of ``tercetctl`` chooses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc

from tercet.net.cli.ctl.settings import Settings

TIMEOUT = 60.0  # seconds; only a failing test waits so long
Handler = Callable[[str, bytes, grpc.ServicerContext], bytes]


class _Service(grpc.GenericRpcHandler):
    def __init__(self, handler: Handler) -> None:
        self.handler = handler

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        return grpc.unary_unary_rpc_method_handler(
            lambda message, context: self.handler(details.method, message, context)
        )


@contextmanager
def serving(handler: Handler) -> Iterator[str]:
    """Run a gRPC server and yield its address."""
    server = grpc.server(ThreadPoolExecutor(4), handlers=[_Service(handler)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        server.stop(None).wait()


def settings(
    *endpoints: str, seconds: float = TIMEOUT, dial_timeout: float = TIMEOUT, **more: Any
) -> Settings:
    return Settings(endpoints, seconds, None, more.pop("login", None), dial_timeout=dial_timeout, **more)
