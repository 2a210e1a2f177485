"""``member add``, ``remove``, ``update``, ``list`` and ``promote``."""

from __future__ import annotations

from typing import Final

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.user_input import split_addresses
from tercet.net.config.goflags.go_format import parse_uint
from tercet.net.config.urls import check_url

from ..blocking_client import call_once
from ..context import Context
from ..errors import BAD_ARGS, ERROR, Failure
from .kv import is_serializable

LIST: Final = "/etcdserverpb.Cluster/MemberList"


def _member(context: Context) -> int:
    context.require(len(context.arguments) == 1, "member ID is not provided")
    try:
        return parse_uint(context.arguments[0], 16)
    except ValueError as error:
        raise Failure(BAD_ARGS, f"bad member ID arg ({error}), expecting ID in Hex") from None


def _urls(context: Context) -> list[str]:
    """Return the valid ``--peer-urls`` in their order. Raises ``Failure``."""
    context.require(bool(context.text("peer-urls")), "member peer urls not provided")
    context.settings()  # etcdctl reports errors of the connection settings first
    try:
        return [check_url(url) for url in split_addresses(context.text("peer-urls"))]
    except ValueError as error:
        raise Failure(ERROR, str(error)) from None


def add(context: Context) -> None:
    """``member add``; prints the settings that the new member must be started with."""
    context.require(bool(context.arguments), "member name not provided")
    if len(context.arguments) > 1:
        likely = [word for word in context.arguments if word.lower().startswith("http")]
        meant = "".join(f", did you mean --peer-urls={word}" for word in likely)
        raise Failure(BAD_ARGS, "too many arguments" + meant)
    urls = _urls(context)
    settings = context.settings()
    request = rpc.MemberAddRequest(peerURLs=urls, isLearner=context.flag("learner"))
    response = call_once(settings, "/etcdserverpb.Cluster/MemberAdd", request, rpc.MemberAddResponse)
    context.show("member_add", response, context.arguments[0], ",".join(urls))


def remove(context: Context) -> None:
    """``member remove``."""
    member = _member(context)
    path = "/etcdserverpb.Cluster/MemberRemove"
    request = rpc.MemberRemoveRequest(ID=member)
    response = call_once(context.settings(), path, request, rpc.MemberRemoveResponse)
    context.show("member_remove", response, member)


def update(context: Context) -> None:
    """Run ``member update``, which changes the peer URLs."""
    member = _member(context)
    urls = _urls(context)
    settings = context.settings()
    path = "/etcdserverpb.Cluster/MemberUpdate"
    request = rpc.MemberUpdateRequest(ID=member, peerURLs=urls)
    response = call_once(settings, path, request, rpc.MemberUpdateResponse)
    context.show("member_update", response, member)


def list_all(context: Context) -> None:
    """``member list``."""
    request = rpc.MemberListRequest(linearizable=not is_serializable(context))
    response = call_once(context.settings(), LIST, request, rpc.MemberListResponse)
    context.show("member_list", response)


def promote(context: Context) -> None:
    """``member promote``."""
    member = _member(context)
    path = "/etcdserverpb.Cluster/MemberPromote"
    request = rpc.MemberPromoteRequest(ID=member)
    response = call_once(context.settings(), path, request, rpc.MemberPromoteResponse)
    context.show("member_promote", response, member)
