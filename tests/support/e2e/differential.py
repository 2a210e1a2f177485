"""Generate requests, and send them to a real server whose responses a test compares with those of another."""

from __future__ import annotations

import http.client
import json
from base64 import b64encode
from contextlib import ExitStack, closing
from typing import Any

import grpc
from google.protobuf.json_format import MessageToDict, Parse

from tercet.core.wire.services import METHODS
from tercet.net.server.gateway.gateway import ROUTES

from .processes import TIMEOUT, Member


def encoded(*values: bytes) -> list[str]:
    return [b64encode(value).decode() for value in values]


KEYS = encoded(b"a", b"b", b"c")


class Server:
    """A client of one server, over gRPC and the gateway."""

    def __init__(self, member: Member, resources: ExitStack) -> None:
        self.endpoint = member.endpoint
        self.channel = resources.enter_context(grpc.insecure_channel(member.endpoint))
        self.tokens = {"invalid token": "unknown.1"}

    def over_grpc(self, route: str, body: str, caller: str) -> Any:
        """Return the first response, or the status."""
        method = METHODS[ROUTES[route]]
        request = Parse(body, method.request()).SerializeToString()
        metadata = [("token", self.tokens[caller])] if caller in self.tokens else []
        call = self.channel.stream_stream(method.path)(iter([request]), TIMEOUT, metadata)
        try:
            return MessageToDict(method.response.FromString(next(call)), preserving_proto_field_name=True)
        except grpc.RpcError:
            return {"code": call.code().name, "message": call.details()}
        finally:
            call.cancel()

    def events_until(self, body: str, revision: int) -> list[Any]:
        """Watch as root, and return the events up to the first one of ``revision`` and its batch."""
        method = METHODS[ROUTES["/watch"]]
        request = Parse(body, method.request()).SerializeToString()
        metadata = [("token", self.tokens["root"])] if "root" in self.tokens else []
        call = self.channel.stream_stream(method.path)(iter([request]), TIMEOUT, metadata)
        events: list[Any] = []
        try:
            while not events or events[-1].kv.mod_revision < revision:
                response: Any = method.response.FromString(next(call))
                assert not response.canceled, response
                events += response.events
        finally:
            call.cancel()
        return events

    def over_http(self, route: str, body: str, caller: str, verb: str = "POST") -> Any:
        """Return the HTTP status, some headers and the first line of the response."""
        headers = {"Authorization": self.tokens[caller]} if caller in self.tokens else {}
        with closing(http.client.HTTPConnection(self.endpoint, timeout=TIMEOUT)) as connection:
            connection.request(verb, f"/v3{route}", body.encode(), headers)
            with connection.getresponse() as response:
                found = {name: response.getheader(name) for name in ("Content-Type", "WWW-Authenticate")}
                return {"status": response.status, **found, "body": json.loads(response.readline())}
