"""Publish a member's name and client URLs, and the cluster version, through Raft.

Every proposal is retried until it succeeds, because proposals fail while there is no leader.
"""

from __future__ import annotations

from typing import Final

from tercet.core.machine import Command
from tercet.core.members import NO_CLIENT_PORT
from tercet.core.raft.types import Role, SoftState
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import internal_pb2 as internal

from ..config.member_config import MemberConfig
from ..peers.snapshot_receive import SnapshotReceiver
from ..replica.replica import Replica
from ..world import World

PUBLISH_RETRY_SECONDS: Final = 0.5
VERSION_POLL_SECONDS: Final = 0.1


async def publish(world: World, config: MemberConfig, replica: Replica, receiver: SnapshotReceiver) -> None:
    """Publish this member's name and client URLs. Return once the entry is applied."""
    attributes = internal.MemberAttributes(
        member_id=replica.member_id,
        name=config.name,
        client_urls=config.advertise_client_urls or NO_CLIENT_PORT,
        peers=sorted(config.peers),
    )
    while True:
        attributes.incarnation = replica.guard.proposal()
        try:
            await replica.requests.propose_and_wait(Command.MEMBER_ATTRIBUTES, attributes.SerializeToString())
            break
        except RpcError as error:
            hint = "this needs a quorum; start the other members, or check the network to them"
            if receiver.received_bytes is not None:
                hint = f"wait: this member is receiving a snapshot, and has {receiver.received_bytes} bytes"
            elif replica.has_leader or replica.connected_since(replica.leader_id) is not None:
                hint = (
                    f"this member has a leader, and has applied its log up to entry {replica.applied_index}"
                )
            world.probe.log("warn", "failed to publish local member", error=error.message, hint=hint)
        await world.clock.sleep(PUBLISH_RETRY_SECONDS)
    world.probe.log(
        "info",
        "published local member to cluster through raft",
        name=config.name,
        client_urls=list(config.advertise_client_urls),
    )


async def publish_cluster_version(world: World, config: MemberConfig, replica: Replica) -> None:
    """Wait for the cluster version and log it. The leader proposes it if it is unset."""
    major, minor, *_ = config.reported_version.split(".")
    version = f"{major}.{minor}.0"
    while not replica.machine.cluster_version:
        if replica.is_leader:
            try:
                payload = internal.ClusterVersion(version=version).SerializeToString()
                await replica.requests.propose_and_wait(Command.CLUSTER_VERSION, payload)
                world.probe.log("info", "set initial cluster version", cluster_version=version)
                break
            except RpcError as error:
                world.probe.log("warn", "failed to set the cluster version", error=error.message)
        await world.clock.sleep(VERSION_POLL_SECONDS)
    major_and_minor = replica.machine.cluster_version.rpartition(".")[0]
    world.probe.log("info", "enabled capabilities for version", cluster_version=major_and_minor)


def log_soft_state(world: World, soft_state: SoftState) -> None:
    """Log a change of role, leader or term."""
    world.probe.log(
        "info",
        "raft state changed",
        role=Role(soft_state.role).name.lower(),
        leader=f"{soft_state.leader_id:x}",
        term=soft_state.current_term,
    )
