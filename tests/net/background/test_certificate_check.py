"""A running member reports the end of its own certificates, in its log and in the cluster's health."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

import tercet
from tercet.net.background.certificate_check import POLL_SECONDS, CertificateCheck
from tercet.net.common.warning_limiter import INTERVAL_SECONDS
from tercet.net.config.member_config import MemberConfig
from tercet.net.member import run_member
from tercet.net.tls.authority import Authority, Pair
from tercet.net.tls.expiry import expiry_samples, first_expiring
from tercet.net.tls.memory_files import MemoryFiles
from tercet.net.tls.settings import TlsSettings
from tercet.net.world import World
from tercet.sim.simulation import Simulation
from tercet.sim.world.clock import EPOCH_NS

DAY = 86400
NOW = EPOCH_NS / 1e9
SETTINGS = TlsSettings("/cert", "/key", trusted_ca_file="/ca")


def install(world: World, pair: Pair, *trusted: Authority) -> None:
    world.disk.write_atomic("/cert", pair.certificate)
    world.disk.write_atomic("/key", pair.key)
    world.disk.write_atomic("/ca", b"".join(authority.pair.certificate for authority in trusted))


def authority_with(days_left: int) -> Authority:
    return Authority.create("tercet", NOW + (days_left - 3650) * DAY, 3650)


def run_on_host(simulation: Simulation, program: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        await simulation.sim.start("host", program).done.wait()

    simulation.run(main)
    assert not simulation.sim.failures


@pytest.mark.parametrize(
    ("days", "days_left", "ca_days_left", "expected"),
    [
        (365, 31, 999, ""),
        (365, 29, 999, "has a certificate that expires"),
        (365, -1, 999, "has a certificate that expired"),
        (1, 0.26, 999, ""),
        (1, 0.24, 999, "has a certificate that expires"),
        (365, 365, 29, "has a CA that expires"),
        (1, 1, 29, "has a CA that expires"),
        (365, 5, 5, "has a CA that expires"),
    ],
)
def test_only_the_end_of_the_own_chain_is_reported(
    days: int, days_left: float, ca_days_left: int, expected: str
) -> None:
    authority = authority_with(ca_days_left)
    bundle = (authority_with(-9), authority, authority_with(3000))  # all have the same name
    pair = authority.sign("n1", ["127.0.0.1"], NOW + (days_left - days) * DAY, days)

    async def program(world: World) -> None:
        install(world, pair, *bundle)
        for settings, warning in ((SETTINGS, expected), (SETTINGS._replace(auto=True), "")):
            check = CertificateCheck(world, MemberConfig(peer_tls=settings))
            await check.check()
            assert check.warning.partition(" on ")[0] == warning

    run_on_host(Simulation(1, members=0), program)


def test_first_end_in_any_file_of_any_port_is_found() -> None:
    authority = authority_with(3650)
    end = NOW + 365 * DAY
    files = MemoryFiles((
        ("early", authority.sign("n1", ["127.0.0.1"], NOW, 365).certificate),
        ("late", authority.sign("n1", ["127.0.0.1"], NOW, 366).certificate),
        ("ca", authority.pair.certificate),
        ("damaged", b"nonsense"),
    ))  # fmt: skip
    for ports in (
        [TlsSettings("early")],
        [TlsSettings("damaged"), TlsSettings("late"), TlsSettings("early", trusted_ca_file="ca")],
        [TlsSettings("late", client_cert_file="early")],
        [TlsSettings("damaged", client_cert_file="early")],
    ):
        assert first_expiring(files, ports, end - 30 * DAY - 1) is None
        for now in (end - 30 * DAY, end + 2 * DAY):
            expiry, path, is_authority = first_expiring(files, ports, now)
            assert (expiry.timestamp(), path, is_authority) == (end, "early", False)
    samples = expiry_samples(files, TlsSettings("early", client_cert_file="late"), TlsSettings("damaged"))
    assert {sample.labels[0][1]: sample.value for sample in samples} == {
        "cert-file": end, "client-cert-file": end + DAY, "peer-cert-file": 0,
    }  # fmt: skip


def test_ca_that_was_reissued_with_its_key_counts_with_its_later_end() -> None:
    old, new = (Authority.create("tercet", NOW, days, scalar=1) for days in (100, 3650))
    leaf = old.sign("app", (), NOW, 365).certificate
    for bundle, expected in (([old], "ca"), ([old, new], None), ([new, old], None)):
        files = MemoryFiles((("cert", leaf), ("ca", b"".join(ca.pair.certificate for ca in bundle))))
        expiring = first_expiring(files, [TlsSettings("cert", trusted_ca_file="ca")], NOW + 99 * DAY)
        assert (expiring and expiring.path) == expected


@pytest.mark.costly
def test_warning_begins_after_months_repeats_daily_and_ends_with_a_renewal() -> None:
    authority = authority_with(3650)
    first = authority.sign("n1", ["127.0.0.1"], NOW, 365)
    renewed = authority.sign("n1", ["127.0.0.1"], NOW + 337 * DAY, 365)
    config = MemberConfig(name="n1", data_dir="/data", seed=1, wal_segment_bytes=65536, peer_tls=SETTINGS)
    simulation = Simulation(1, members=0)

    async def program(world: World) -> None:
        async def health_after(days: int) -> tercet.Health:
            simulation.sim.host("host").clock.jump(days * DAY * 10**9)
            await world.clock.sleep(INTERVAL_SECONDS + 2 * POLL_SECONDS)  # beyond the log's rate limit
            async with tercet.connect("127.0.0.1:2379") as db:
                return await db.health()

        install(world, first, authority)
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(run_member, world, config))
            assert not (await health_after(days=334)).warnings
            for days in (2, 1):
                health = await health_after(days)
                assert health.warnings == ("n1 has a certificate that expires on 2027-01-06 at 22:13 UTC.",)
                assert health.summary.endswith(health.warnings)
                assert health.state == "healthy"

            world.disk.write_atomic("/cert", renewed.certificate)
            health = await health_after(days=0)
            assert health.state == "healthy"
            assert "2027-01-06 at 22:13 UTC, and has unusable TLS files: tls: private key" in health.summary
            world.disk.remove("/cert")
            health = await health_after(days=0)
            assert "2027-01-06 at 22:13 UTC, and has unusable TLS files: open /cert" in health.summary
            install(world, renewed, authority)
            assert not (await health_after(days=2)).warnings
            nursery.cancel_scope.cancel()

    run_on_host(simulation, program)
    lines = simulation.sim.host("host").lines
    hints = [str(fields["hint"]) for _, _, text, fields in lines if "certificate that expires" in text]
    assert len(hints) == 4
    assert f"--member {config.name}=" in hints[0]
    assert "--client" in hints[0]
