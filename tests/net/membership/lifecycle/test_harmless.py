"""The safeguards against a second incarnation do no harm when they meet an ordinary mistake."""

from __future__ import annotations

import shutil

import pytest
import trio

import tercet

from tests.support.net.deployment import Deployment, simulated
from tests.support.plugins.tiers import nightly


@pytest.mark.parametrize("outage", [nightly("leader"), "all"])
@simulated
async def test_waiting_restored_node_does_not_win_a_later_election(site: Deployment, outage: str) -> None:
    a, b, c = await site.found("abc")
    await site.restore(a, await site.back_up(a))
    await site.next_write()
    await site.start(a)
    await site.expect(a, "another incarnation")

    stopped = [site.leader()] if outage == "leader" else [b, c]
    await site.stop(*stopped)
    await site.start(a)  # it must remember what it has found
    await trio.sleep(20)  # a successor would supersede a member without a leader by now
    await site.start(*stopped)
    await site.until(lambda: site.is_serving(b) and site.is_serving(c), 5)
    await site.next_write()
    assert a.member is None
    await site.check_writes(b)


@pytest.mark.parametrize("seconds_apart", [nightly(0), 2, nightly(12)])
@simulated
async def test_force_flag_on_all_nodes_changes_nothing(site: Deployment, seconds_apart: int) -> None:
    nodes = await site.found("abc")
    for node in nodes:
        node.flags = {"force_new_cluster": True}
        await site.start(node)
        await trio.sleep(seconds_apart)
    await site.converge()

    # The flag stays in the settings, and after an outage, one host boots long before the others.
    await site.stop(*nodes)
    await site.start(nodes[0])
    await trio.sleep(12)
    await site.start(*nodes[1:])
    await site.converge_without_loss()
    assert len({write.incarnation for write in site.writes}) == 1


@pytest.mark.parametrize(
    ("has_peers", "names"), [nightly(True, "a"), (True, "ab"), (False, "a"), nightly(False, "ab")]
)
@simulated
async def test_forgotten_host_does_not_stop_a_rebuilt_cluster(
    site: Deployment, has_peers: bool, names: str
) -> None:
    async def start_all() -> None:
        initial_cluster = ",".join(f"{node.name}={node.url}" for node in site.nodes.values())
        for node in site.nodes.values():
            if not has_peers:
                node.peers = None
                node.flags = {
                    "initial_cluster": initial_cluster,
                    "listen_peer_urls": "http://0.0.0.0:2380",
                    "listen_client_urls": "http://0.0.0.0:2379",
                    "advertise_client_urls": f"http://{node.host}:2379",
                }
            await site.start(node, update=has_peers)
        await site.converge()

    a, b, forgotten = site.add("abc")
    await start_all()
    await site.wipe(a, b)
    site.lost_ids.clear()  # etcd's flags give the same IDs again
    await trio.sleep(3)
    site.nodes = {name: site.nodes[name] for name in names}
    await start_all()

    for restarted in ([forgotten], site.nodes.values()):
        await site.start(*restarted)
        await site.converge()
        async with tercet.connect("a1:2379", timeout=0.5) as db:
            for _ in range(10):
                await db.delete("key")
                await trio.sleep(1)
    assert forgotten.is_running


@pytest.mark.parametrize("seconds_apart", [0, nightly(5)])
@simulated
async def test_developer_stops_all_nodes_deletes_their_data_and_starts_again(
    site: Deployment, seconds_apart: int
) -> None:
    """The nodes have three ports of one host and default directories, and the same process repeats it."""
    peers = {"n1": "127.0.0.1:7001", "n2": "127.0.0.1:7002", "n3": "127.0.0.1:7003"}

    async def serve(name: str, found_empty: list[bool]) -> None:
        async with tercet.member(name, peers=peers) as db:
            previous = await db.get(name)
            await db.put(name, "sold")
            found_empty.append(previous is None)
            await trio.sleep_forever()

    async def develop() -> None:
        for _ in range(2):
            found_empty: list[bool] = []
            async with trio.open_nursery() as nursery:
                for name in peers:
                    await trio.sleep(seconds_apart)
                    nursery.start_soon(serve, name, found_empty)
                await trio.sleep(5)
                nursery.cancel_scope.cancel()
            assert found_empty == [True] * 3
            for name in peers:
                shutil.rmtree(f"{name}.etcd")

    await site.world.host("laptop").run(develop)


@pytest.mark.parametrize("is_lost", [False, True])
@simulated
async def test_restored_node_waits_for_a_survivor_without_a_quorum(site: Deployment, is_lost: bool) -> None:
    """The third node is rebooting, or ``is_lost``, in which case the operator insists on the backup."""
    a, b, c = await site.found("abc")
    backup = await site.back_up(a)
    await site.next_write()
    await site.stop(c)
    await site.restore(a, backup)
    await site.until(lambda: not site.is_serving(b))
    await site.start(a)
    await site.expect(a, "another incarnation on b.")
    if is_lost:
        await site.wipe(b, c)
        await site.start(b, c)
        await site.converge()
    else:
        await site.start(c)
        await site.next_write()
        assert a.member is None
        await site.wipe(a)
        await site.start(a)
        await site.converge_without_loss()


@simulated
async def test_sole_voter_does_not_wait_for_its_learner_with_an_empty_log(site: Deployment) -> None:
    (a,) = await site.found("a")
    (b,) = site.add("b")
    await site.start(a, b, update=True)
    await site.until(lambda: a.db and len(site.members(a)) == 2)
    has_joined = trio.Event()
    site.on_start = lambda member: has_joined.set()
    await has_joined.wait()
    await site.stop(a)
    assert not b.member.state.log.last_index
    await site.start(a)
    await site.converge_without_loss()
