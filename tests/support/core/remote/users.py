"""A real auth store whose users may call and serve one class, until a test revokes a permission."""

from __future__ import annotations

from google.protobuf.message import Message

from tercet.core.auth.values import READWRITE
from tercet.core.remote.keys import call_prefix, end_of, service_prefix
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.auth.machine import AuthMachine

#: A token whose entry no member has applied.
FUTURE_TOKEN = "future"


class Users:
    """Each user has a role of the same name.

    Attributes:
        tokens: The valid ones. Each is the name of its user.
    """

    def __init__(self, service: str, *names: str) -> None:
        self._machine = AuthMachine()
        self.store = self._machine.machine.auth
        self.tokens = set(names)
        for name in names:
            self.apply("UserAdd", rpc.AuthUserAddRequest(name=name, hashedPassword="aGFzaA=="))
            self.apply("RoleAdd", rpc.AuthRoleAddRequest(name=name))
            self.apply("UserGrantRole", rpc.AuthUserGrantRoleRequest(user=name, role=name))
            self.grant_all(name, service)

    def apply(self, method: str, request: Message) -> None:
        """Apply an auth command as root."""
        self._machine.auth(method, request, "root" if self.store.enabled else "")

    def grant(self, name: str, prefix: bytes, kind: int) -> None:
        """Replace the permission of a user on a prefix."""
        request = rpc.AuthRoleGrantPermissionRequest(name=name)
        request.perm.permType = kind  # type: ignore[assignment]
        request.perm.key = prefix
        request.perm.range_end = end_of(prefix)
        self.apply("RoleGrantPermission", request)

    def grant_all(self, name: str, service: str) -> None:
        """Let a user call and serve a class, and read its errors."""
        self.grant(name, call_prefix(service), READWRITE)
        self.grant(name, service_prefix(service), READWRITE)

    def identify(self, token: str, common_name: str) -> str | None:
        """See ``core.remote.router.Identify``."""
        if token == FUTURE_TOKEN:
            return None
        return token if token in self.tokens else common_name
