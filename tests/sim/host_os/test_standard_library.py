"""Ordinary uses of the standard library work on a host, and repeat: HTTPS, alarms and queries."""

from __future__ import annotations

import asyncio
import ctypes.util
import http.server
import mimetypes
import os
import platform
import resource
import signal
import socket
import ssl
import threading
import time
import urllib.request
import zoneinfo
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

import pytest
import trio

from tercet.sim.engine.escape_guard import Escape
from tercet.sim.testbed.world import SimulatedWorld

from tests.support.net.tls.certificates import Authority, Pair
from tests.support.sim.host_os.programs import run

# -- TLS ------------------------------------------------------------------------------------------


def serve_https(pair: Pair) -> None:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"x" * 20_000)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert_file, pair.key_file)
    with http.server.ThreadingHTTPServer(("", 443), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.serve_forever()


@pytest.mark.costly
def test_https_repeats_its_digest_although_signatures_vary_in_size(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    pair = authority.sign("web", hosts=["web"])

    def fetch() -> int:
        context = ssl.create_default_context(cafile=authority.file)
        with urllib.request.urlopen("https://web/", context=context, timeout=5) as response:
            return len(response.read())

    async def fetch_on_asyncio() -> bytes:
        context = ssl.create_default_context(cafile=authority.file)
        reader, writer = await asyncio.open_connection("web", 443, ssl=context)
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        response = await reader.read()
        writer.close()
        return response

    async def test(world: SimulatedWorld) -> None:
        world.host("web", serve_https, pair)
        client = world.host("client")
        await trio.sleep(0.1)
        (link,) = world._sim.network.links(["web"], ["client"])
        link.bytes_per_second = 100_000
        link.split_rate = 0.5
        assert await client.run(fetch) == 20_000
        assert (await client.run(asyncio.run, fetch_on_asyncio())).endswith(b"x" * 20_000)
        with world.cut("web", "client"), pytest.raises(OSError, match="timed out"):
            await client.run(fetch)

    digests = set()
    for _ in range(5):
        world = SimulatedWorld(3)
        world.run(test)
        digests.add(world.digest)
    assert len(digests) == 1


def test_certificate_from_the_run_expires_in_virtual_time() -> None:
    def handshake(pair: Pair) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(pair.cert_file, pair.key_file)
        to_client = ssl.MemoryBIO()
        to_server = ssl.MemoryBIO()
        server = context.wrap_bio(to_server, to_client, server_side=True)
        client = ssl.create_default_context().wrap_bio(to_client, to_server, server_hostname="web")
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        client.do_handshake()

    def program() -> None:
        authority = Authority(Path())
        os.environ["SSL_CERT_FILE"] = authority.file
        pair = authority.sign("web", hosts=["web"], days=(-1, 1))
        handshake(pair)
        time.sleep(2 * 86_400)
        with pytest.raises(ssl.SSLCertVerificationError, match="has expired"):
            handshake(pair)

    SimulatedWorld(1, limit=1e6).run(lambda world: world.host("a").run(program))


# -- alarms ---------------------------------------------------------------------------------------


def time_out(*_: object) -> None:
    raise TimeoutError


def accept_forever() -> None:
    with socket.create_server(("", 80)) as listener:
        listener.accept()


def watch_the_clock() -> None:
    while time.time():
        pass


WAITS: dict[str, Callable[[], object]] = {
    "sleep": lambda: time.sleep(10),
    "event": lambda: threading.Event().wait(),
    "accept": accept_forever,
    "pause": lambda: signal.pause(),
    "asyncio": lambda: asyncio.run(asyncio.sleep(10)),
    "trio": lambda: trio.run(trio.sleep, 10),
    "polling": watch_the_clock,
}


@pytest.mark.costly
@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
def test_alarm_interrupts_a_wait(wait: Callable[[], object]) -> None:
    def program() -> None:
        signal.signal(signal.SIGALRM, time_out)
        signal.setitimer(signal.ITIMER_REAL, 0.002)
        with pytest.raises(TimeoutError):
            wait()

    assert run(program)[1] == pytest.approx(0.002, abs=0.02)


def test_interval_timer_repeats_and_does_not_shorten_a_sleep() -> None:
    def program() -> list[int]:
        began = time.monotonic()
        seconds = []
        signal.signal(signal.SIGALRM, lambda *_: seconds.append(round(time.monotonic() - began)))
        assert signal.setitimer(signal.ITIMER_REAL, 1, 2) == (0, 0)
        time.sleep(5.25)
        assert signal.getitimer(signal.ITIMER_REAL) == pytest.approx((1.75, 2), abs=0.01)
        assert signal.alarm(1) == 2
        time.sleep(0.9)
        assert signal.alarm(0) == 1
        assert signal.alarm(0) == 0
        with pytest.raises(signal.ItimerError):
            signal.setitimer(signal.ITIMER_REAL, -1)
        time.sleep(10)
        return seconds

    assert run(program)[0] == [1, 3, 5]


def test_alarm_without_a_handler_ends_only_its_process_and_spares_the_real_timer() -> None:
    starts = []

    def program() -> None:
        starts.append(signal.getitimer(signal.ITIMER_REAL))
        if len(starts) == 1:
            signal.setitimer(signal.ITIMER_REAL, 1, 1)
        time.sleep(100)

    async def test(world: SimulatedWorld) -> None:
        await world.host("a", program).run(time.sleep, 10)

    previous = signal.setitimer(signal.ITIMER_REAL, 5000)
    try:
        SimulatedWorld(1).run(test)
    finally:
        remaining, _ = signal.setitimer(signal.ITIMER_REAL, *previous)
    assert starts == [(0, 0), (0, 0)]
    assert remaining > 4000


def test_alarm_waits_for_the_end_of_a_pause() -> None:
    handled = []

    async def test(world: SimulatedWorld) -> None:
        def program() -> None:
            signal.signal(signal.SIGALRM, lambda *_: handled.append(round(world.now)))
            signal.setitimer(signal.ITIMER_REAL, 2, 2)
            time.sleep(100)

        world.host("a", program)
        await trio.sleep(1)
        with world.pause("a"):
            await trio.sleep(6)
        await trio.sleep(2)

    SimulatedWorld(1).run(test)
    assert handled == [7, 8]


def test_alarm_of_the_test_function_is_rejected() -> None:
    async def test(_: SimulatedWorld) -> None:
        signal.alarm(1)

    with pytest.raises(Escape, match="run this code on a host"):
        SimulatedWorld(1).run(test)


# -- queries --------------------------------------------------------------------------------------


def test_queries_about_the_machine_work_and_repeat() -> None:
    def program() -> list[object]:
        assert platform.system() in platform.platform()
        assert platform.uname()._asdict()["node"] == "app"
        assert os.sysconf("SC_NPROCESSORS_ONLN") == os.cpu_count()
        assert socket.if_indextoname(socket.if_nametoindex("lo")) == "lo"
        assert os.getpriority(os.PRIO_PROCESS, os.getpid()) == os.sched_getscheduler(os.getpid()) == 0
        assert mimetypes.guess_type("a.json")[0] == "application/json"
        assert ctypes.util.find_library("c") == library
        assert ctypes.util.find_library("no-such-library") is None
        assert platform.architecture() == ("64bit", "ELF")
        return [os.getloadavg(), resource.getrusage(resource.RUSAGE_SELF), os.sysconf("SC_AVPHYS_PAGES")]

    library = ctypes.util.find_library("c")
    assert run(program) == run(program)


@pytest.mark.skipif(not Path("/usr/share/zoneinfo/Europe/Paris").exists(), reason="needs Debian's tzdata")
def test_time_zone_is_loaded_from_the_real_disk() -> None:
    def program() -> timedelta | None:
        with pytest.raises(zoneinfo.ZoneInfoNotFoundError):
            zoneinfo.ZoneInfo("Europe/Nowhere")
        return datetime(2024, 7, 1, tzinfo=zoneinfo.ZoneInfo.no_cache("Europe/Paris")).utcoffset()

    assert run(program)[0] == timedelta(hours=2)
