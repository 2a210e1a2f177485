"""The guards that a running member starts or applies itself."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest
import trio

from tercet.core.members import MemberCommand, conditional_change
from tercet.core.wire.peer import FORMAT_VERSION, MAGIC, FrameDecoder, Hello, encode
from tercet.net.config.member_config import MemberConfig
from tercet.net.config.side_files import VOTE_PROMISE
from tercet.net.member import run_member
from tercet.net.replica.future import wait_for

from tests.support.simulated_cluster import in_cluster
from tests.support.simulated_host import run_in_world


@pytest.mark.parametrize("is_repair", [False, True])
def test_removed_member_learns_of_a_saved_removal_and_of_its_reason(is_repair):
    async def test(sim, cluster):
        await sim.sleep(2)  # until the newest apply version is active
        replica = cluster.replicas["n1"]
        async with cluster.client("client") as client:
            await client.add_member(["http://learner:2380"], learner=True)
        members = replica.machine.members
        [learner] = [member for member in members.all() if member.is_learner]
        world = sim.world_for("learner")

        async def greet():
            with closing(await world.net.connect("n1", 2380)) as connection:
                hello = Hello(FORMAT_VERSION, replica.cluster_id, learner.id, replica.member_id)
                await connection.send_all(MAGIC + encode(hello))
                return FrameDecoder().feed(await connection.receive(4096))[0]

        removal = conditional_change(MemberCommand.REMOVE, learner, members.digest(), is_repair=is_repair)
        await wait_for(lambda done: replica.requests.propose_change(MemberCommand.REMOVE, removal, done))
        await cluster.parts["n1"].committer.wait_saved(replica.members_index)
        rejection = await greet()
        assert (rejection.removed, rejection.is_no_repair) == (True, not is_repair)

    in_cluster(test, members=1)


@pytest.mark.parametrize("founds_only_on_request", [False, True])
def test_running_node_deletes_a_late_request_to_found_a_cluster(founds_only_on_request):
    config = MemberConfig(data_dir="/data", seed=1, founds_only_on_request=founds_only_on_request)

    async def test(world):
        async with trio.open_nursery() as nursery:
            running = await nursery.start(run_member, world, config)
            await running.ready.wait()
            for _ in range(2):
                world.disk.write_atomic(config.paths.request, b"")
                await world.clock.sleep(6)
                assert world.disk.exists(config.paths.request) != founds_only_on_request
            nursery.cancel_scope.cancel()

    run_in_world(test)


def test_member_lowers_its_stored_promise_after_a_start_with_a_shorter_timeout():
    config = MemberConfig(data_dir="/data", seed=1, read_only_lease=True)

    async def test(world):
        promises = []
        for timeout_ms in (5000, 1000):
            async with trio.open_nursery() as nursery:
                await nursery.start(run_member, world, replace(config, election_timeout_ms=timeout_ms))
                await world.clock.sleep(6)
                promises.append(config.directory(world).read(VOTE_PROMISE))
                nursery.cancel_scope.cancel()
        assert promises[0] > promises[1] > 0

    run_in_world(test)
