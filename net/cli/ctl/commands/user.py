"""``user add``, ``delete``, ``get``, ``list``, ``passwd``, ``grant-role`` and ``revoke-role``."""

from __future__ import annotations

from tercet.core.wire.proto import auth_pb2

from ..context import Context
from ..output import write
from ..passwords import new_password, piped_password
from .auth_common import call_auth, only_name, show_named

__all__ = ["add", "delete", "get", "grant_role", "list_all", "passwd", "revoke_role"]


def add(context: Context) -> None:
    """Run ``user add``. The password comes from the argument, a flag, a prompt or stdin, or is omitted."""
    name, password = only_name(context, "user add", "user"), context.text("new-user-password")
    options = auth_pb2.UserAddOptions(no_password=context.flag("no-password"))
    if not password and not options.no_password:
        name, colon, password = name.partition(":")
        if not colon:
            password = new_password(name) if context.flag("interactive") else piped_password()
        else:
            context.require(bool(name), "empty user name is not allowed")
    response = call_auth(context, "UserAdd", name=name, password=password, options=options)
    context.show("user_add", response, name)


def delete(context: Context) -> None:
    """``user delete``."""
    show_named(context, "user_delete", "UserDelete", "name", only_name(context, "user delete", "user"))


def get(context: Context) -> None:
    """Run ``user get``: list the roles, with their permissions if ``--detail`` is set."""
    name = only_name(context, "user get", "user")
    if not context.flag("detail"):
        show_named(context, "user_get", "UserGet", "name", name)
        return
    response = call_auth(context, "UserGet", name=name)
    write(f"User: {name}\n")
    for role in response.roles:
        write("\n")
        show_named(context, "role_get", "RoleGet", "role", role)


def list_all(context: Context) -> None:
    """``user list``."""
    context.require(not context.arguments, "user list command requires no arguments")
    context.show("user_list", call_auth(context, "UserList"))


def passwd(context: Context) -> None:
    """``user passwd``."""
    name = only_name(context, "user passwd", "user")
    password = new_password(name) if context.flag("interactive") else piped_password()
    context.show("user_passwd", call_auth(context, "UserChangePassword", name=name, password=password))


def grant_role(context: Context) -> None:
    """``user grant-role``."""
    context.require(
        len(context.arguments) == 2, "user grant command requires user name and role name as its argument"
    )
    user, role = context.arguments
    context.show("user_grant", call_auth(context, "UserGrantRole", user=user, role=role), user, role)


def revoke_role(context: Context) -> None:
    """``user revoke-role``."""
    context.require(
        len(context.arguments) == 2, "user revoke-role requires user name and role name as its argument"
    )
    user, role = context.arguments
    context.show("user_revoke", call_auth(context, "UserRevokeRole", name=user, role=role), user, role)
