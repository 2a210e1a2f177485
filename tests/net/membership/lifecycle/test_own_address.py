"""A starting node dials its own address. Behind NAT it reaches nothing, and a clone reaches its original."""

from __future__ import annotations

import pytest
import trio

from tests.support.net.deployment import Deployment, Node, simulated
from tests.support.plugins.tiers import nightly

IS_COPY = "this data is a copy"


@pytest.mark.parametrize("names", [nightly("a"), "abc"])
@simulated
async def test_nodes_behind_nat_found_restart_and_replace(site: Deployment, names: str) -> None:
    nodes = site.add(names)
    site.put_behind_nat(*nodes)
    await site.start(*nodes)
    await site.converge()
    await site.start(nodes[0])
    await site.until(lambda: nodes[0].is_running, 1.5)
    await site.wipe(*nodes[2:])
    await site.start(*nodes[2:])
    await site.converge_without_loss()


@simulated
async def test_founder_does_not_store_a_mistyped_address_that_all_lists_have(site: Deployment) -> None:
    a, b, c = site.add("abc")
    a.peers["a"] = "typo"
    await site.start(a, b, c)
    await site.expect(a, "cannot reach a at http://typo:2380")
    # The others have reached the founder at its true address. The operator now copies the wrong list.
    b.peers = c.peers = a.peers
    await site.start(b, c)
    await trio.sleep(10)
    assert not site.starts
    await site.start(a, b, c, update=True)
    await site.converge()


@simulated
async def test_sole_founder_corrects_its_mistyped_address(site: Deployment) -> None:
    (a,) = site.add("a")
    a.peers["a"] = "typo"
    await site.start(a)
    await site.next_write()
    await site.start(a, update=True)
    await site.converge_without_loss()


async def start_clone(site: Deployment, original: Node) -> Node:
    """Start a copy with unchanged settings while its original runs, and wait for its error."""
    clone = await site.copy(original)
    clone.peers = original.peers
    site.strays.append(clone)
    await site.start(original)
    await site.converge()
    # The other members confirm the address before the original responds.
    with site.world.pause(original.host):
        await site.start(clone)
        await trio.sleep(0.3)
    await site.expect(clone, IS_COPY)
    return clone


@simulated
async def test_clones_stay_excluded_while_their_originals_are_down(site: Deployment) -> None:
    nodes = await site.found("abc")
    clones = [await start_clone(site, node) for node in nodes]
    await site.stop(*nodes)
    await site.start(*clones)
    await site.until(lambda: all(IS_COPY in str(clone.error) for clone in clones), 5)
    await site.start(*nodes)
    await site.converge_without_loss()


@simulated
async def test_clone_that_was_meant_as_a_move_replaces_its_original_without_data(site: Deployment) -> None:
    a, _, _ = await site.found("abc")
    clone = await start_clone(site, a)
    assert "stop the original, and move this data aside" in str(clone.error)
    await site.wipe(a, clone)
    site.nodes["a"] = site.strays.pop()
    await site.start(clone, update=True)
    await site.converge_without_loss()


@simulated
async def test_excluded_clone_becomes_a_separate_cluster(site: Deployment) -> None:
    a, _, _ = await site.found("abc")
    clone = await start_clone(site, a)
    command = "tercetutl recover --skip-peer-check"
    assert command in str(clone.error)
    await site.world.host(clone.host).run(f"{command} /data/state")
    clone.peers = {"a": clone.host}
    await site.start(clone)
    await site.until(lambda: clone.db)
    await site.converge_without_loss()


@simulated
async def test_operator_overrides_the_exclusion_with_one_start(site: Deployment) -> None:
    a, _, _ = await site.found("abc")
    clone = await start_clone(site, a)
    await site.stop(*site.nodes.values())
    for disabled in ("stored-diagnosis", ""):
        site.world._sim.environment["TERCET_DISABLE_SAFEGUARDS"] = disabled
        await site.start(clone)
        await site.until(lambda: clone.is_running, 5)
