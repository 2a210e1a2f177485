"""Published servers and clients repeat their digest in another process, and leave no thread behind.

As a script, this prints the digests.
"""

from __future__ import annotations

import asyncio
import http.server
import os
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from typing import Any

import aiohttp
import aiohttp.web
import aiosqlite
import fastapi
import httpx
import kademlia.network
import requests
import trio
import trustme
import uvicorn
from apscheduler.schedulers.background import BackgroundScheduler

import tercet
from tercet import SimulatedWorld

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # or httpx loads the system's certificates in every run
CERTIFICATES = tempfile.TemporaryDirectory()
AUTHORITY_FILE = f"{CERTIFICATES.name}/ca.pem"
SERVER_FILE = f"{CERTIFICATES.name}/web.pem"
AUTHORITY = trustme.CA()
AUTHORITY.cert_pem.write_to_path(AUTHORITY_FILE)
AUTHORITY.issue_cert("web").private_key_and_cert_chain_pem.write_to_path(SERVER_FILE)


async def with_streams(world: SimulatedWorld) -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readline())
        writer.close()

    async def serve() -> None:
        await (await asyncio.start_server(echo, port=7)).serve_forever()

    async def call() -> bytes:
        await asyncio.sleep(0.1)
        reader, writer = await asyncio.open_connection("web", 7)
        writer.write(b"hello\n")
        line = await reader.readline()
        writer.close()
        return line

    world.host("web", lambda: asyncio.run(serve()))
    assert await world.host("user").run(lambda: asyncio.run(call())) == b"hello\n"


async def with_aiohttp(world: SimulatedWorld) -> None:
    async def hello(request: aiohttp.web.Request) -> aiohttp.web.Response:
        return aiohttp.web.json_response(request.match_info["n"])

    def serve() -> None:
        application = aiohttp.web.Application()
        application.add_routes([aiohttp.web.get("/{n}", hello)])
        aiohttp.web.run_app(application, port=80, print=None)

    async def call() -> list[Any]:
        await asyncio.sleep(0.1)
        async with aiohttp.ClientSession() as session:
            responses = await asyncio.gather(*(session.get(f"http://web/{n}") for n in "123"))
            return [await response.json() for response in responses]

    world.host("web", serve)
    assert await world.host("user").run(lambda: asyncio.run(call())) == list("123")


async def with_fastapi(world: SimulatedWorld) -> None:
    def serve() -> None:
        application = fastapi.FastAPI()

        @application.get("/async/{n}")
        async def on_the_loop(n: int) -> int:
            return n

        @application.get("/def/{n}")
        def in_a_thread(n: int) -> int:
            time.sleep(0.01)
            return n

        uvicorn.run(application, host="0.0.0.0", port=80, log_config=None)

    async def call() -> list[int]:
        await asyncio.sleep(0.1)
        async with httpx.AsyncClient(base_url="http://web", verify=TLS, trust_env=False) as client:
            responses = await asyncio.gather(*map(client.get, ("/async/1", "/def/2", "/def/3")))
        return [response.json() for response in responses]

    server = world.host("web", serve)
    for _ in range(2):
        assert await world.host("user").run(lambda: asyncio.run(call())) == [1, 2, 3]
        with world.crash(server):
            await trio.sleep(1)


async def with_https(world: SimulatedWorld) -> None:
    def serve() -> None:
        application = fastapi.FastAPI()
        application.get("/")(lambda: "hello")
        uvicorn.run(application, host="0.0.0.0", port=443, ssl_certfile=SERVER_FILE, log_config=None)

    def call() -> None:
        time.sleep(0.1)
        assert requests.get("https://web/", verify=AUTHORITY_FILE, timeout=5).json() == "hello"
        context = ssl.create_default_context(cafile=AUTHORITY_FILE)
        assert httpx.get("https://web/", verify=context, trust_env=False).json() == "hello"

    world.host("web", serve)
    await world.host("user").run(call)


async def with_apscheduler(world: SimulatedWorld) -> None:
    def count_jobs() -> int:
        jobs: list[int] = []
        scheduler = BackgroundScheduler()
        scheduler.add_job(jobs.append, "cron", [1], second="5/10", timezone="Asia/Tokyo")
        scheduler.start()
        time.sleep(60)
        scheduler.shutdown()
        return len(jobs)

    assert await world.host("app").run(count_jobs) == 6


async def with_kademlia(world: SimulatedWorld) -> None:
    async def node(number: int) -> Any:
        server = kademlia.network.Server()
        await server.listen(8468)
        await asyncio.sleep(0.1)
        if number:
            await server.bootstrap([("10.0.0.2", 8468)])
        await asyncio.sleep(1)
        if number == 1:
            await server.set("key", "value")
        await asyncio.sleep(3)
        value = await server.get("key") if number == 4 else await asyncio.sleep(100)
        server.stop()
        return value

    nodes = [world.host(f"k{n}").start(lambda n: asyncio.run(node(n)), n) for n in range(5)]
    await trio.sleep(2)
    world.crash("k1")
    assert await nodes[4].wait() == "value"


async def with_aiosqlite(world: SimulatedWorld) -> None:
    async def main() -> Any:
        async with aiosqlite.connect("data.db") as db:
            await db.executescript("create table t(n); insert into t values (1)")
            return await db.execute_fetchall("select * from t")

    assert await world.host("app").run(lambda: asyncio.run(main())) == [(1,)]


async def with_http_server(world: SimulatedWorld) -> None:
    def serve() -> None:
        with open("page", "w") as file:
            file.write("hello")
        http.server.ThreadingHTTPServer(("", 80), http.server.SimpleHTTPRequestHandler).serve_forever()

    world.host("web", serve)
    await trio.sleep(0.1)
    assert await world.host("user").run(lambda: urllib.request.urlopen("http://web/page").read()) == b"hello"


async def with_tercet(world: SimulatedWorld) -> None:
    async def work() -> None:
        async with tercet.connect() as db, db.lock("lock") as held:
            await db.put("count", str(int(await db.get("count") or 0) + 1), held=held)

    await world.run_clients(lambda: asyncio.run(work()))
    async with tercet.connect() as db:
        assert int(await db.get("count") or 0) == 2


def digests() -> list[str]:
    """Run each program with 2 seeds through ``simulate``, and return a line for each run."""
    lines = []
    for name, program in list(globals().items()):
        if name.startswith("with_"):
            size = {"members": 3, "clients": 2} if program is with_tercet else {}

            @tercet.simulate(faults="none", seeds=[1], **size)  # after a run with the seed 0
            async def test(world: SimulatedWorld, name: str) -> None:
                await globals()[name](world)
                lines.append(f"{name} {world.digest}")

            test(name=name)
    return lines


def test_programs_repeat_their_digests_and_leave_no_thread() -> None:
    threads = threading.enumerate()
    first = digests()
    assert (digests(), threading.enumerate()) == (first, threads)
    environment = os.environ | {"PYTHONHASHSEED": "7"}
    other = subprocess.run([sys.executable, __file__], env=environment, stdout=subprocess.PIPE, check=True)
    assert other.stdout.decode().splitlines() == first


if __name__ == "__main__":
    print(*digests(), sep="\n")
