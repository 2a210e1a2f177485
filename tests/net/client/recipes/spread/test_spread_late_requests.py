"""A request of ``Client.spread`` may arrive long after its retry, for example from a paused member."""

from __future__ import annotations

from typing import Any

import pytest

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.client.rpc.channel import GrpcChannel

from tests.support.net.client.spread import open_nodes
from tests.support.net.client.world import ClusterEnv, with_cluster


def is_deletion(path: str, request: bytes) -> bool:
    if path.endswith("/Txn"):
        return any(
            step.HasField("request_delete_range") for step in rpc.TxnRequest.FromString(request).success
        )
    return path.endswith("/DeleteRange")


@pytest.mark.parametrize("successor", ["another node", "the same node"])
def test_late_release_keeps_the_claim_of_the_successor(
    successor: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    unary = GrpcChannel.unary
    releases: list[tuple[Any, ...]] = []

    async def record_and_send(channel: GrpcChannel, path: str, request: bytes, *options: Any) -> bytes:
        if is_deletion(path, request):
            releases.append((channel, path, request, *options))
        return await unary(channel, path, request, *options)

    async def test(env: ClusterEnv) -> None:
        async with env.connect() as db, open_nodes(db) as nodes:
            await nodes.join("x")
            await nodes.until_shares(x=4)
            with monkeypatch.context() as patch:
                patch.setattr(GrpcChannel, "unary", record_and_send)
                await nodes.join("y")
                await nodes.until_shares(x=2, y=2)
            if successor == "the same node":  # its new claims have the same lease as the released ones
                nodes.leave("y")
                await nodes.until_shares(x=4)

            tasks = list(nodes.running)
            assert releases
            for release in releases:
                await unary(*release)
            for task in tasks:
                await db.put("result", task.key, held=task.held)
            assert nodes.running == tasks

    with_cluster(test)
