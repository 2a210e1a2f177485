"""An uptime monitor. Each copy is one node of its cluster: ``python monitor.py NAME HTTP_PORT``."""

import signal
import sys
from dataclasses import dataclass

import httpx
import hypercorn.trio
import trio
from fastapi import FastAPI, Request, Response
from pydantic import HttpUrl

import tercet

PEERS = {f"n{n}": f"127.0.0.1:{7300 + n}" for n in (1, 2, 3)}
INTERVAL_SECONDS = 2
TLS = httpx.create_ssl_context()


@dataclass
class Site:
    history: list[str]  # the latest 100 changes of its status, oldest first


@dataclass
class Changed:
    url: str


class Monitor(tercet.StateMachine):
    """The replicated state: the sites by their URLs."""

    sites: tercet.Table[str, Site]
    events = (Changed,)

    @tercet.command
    def add(self, url: str) -> Site:
        return self.sites.setdefault(url, Site(["new"]))

    @tercet.command
    def record(self, url: str, status: str) -> None:
        site = self.sites[url]
        if status != site.history[-1]:
            site.history = [*site.history, status][-100:]
            self.emit(Changed(url))

    @tercet.query
    def read(self) -> dict[str, Site]:
        return dict(self.sites)


async def probe(db: tercet.Client, url: str, held: tercet.LockHandle) -> None:
    """Probe one site. ``held`` rejects the outdated result of a former owner."""
    async with httpx.AsyncClient(verify=TLS, trust_env=False) as web:
        while True:
            try:
                status = str((await web.head(url)).status_code)
            except httpx.HTTPError:
                status = "down"
            await db.call(Monitor.record, url, status, held=held)
            await trio.sleep(INTERVAL_SECONDS)


async def alert(db: tercet.Client, _key: str, held: tercet.LockHandle) -> None:
    """Announce the sites that are down, whenever they differ from the last announcement."""
    async with db.subscribe(Monitor, Changed) as changes:
        while True:
            sites = await db.call(Monitor.read)
            down = " ".join(url for url, site in sites.items() if site.history[-1] == "down") or "none"
            if down != await db.get("announced"):
                print(f"sites down: {down}", flush=True)  # a real service would page someone
                await db.put("announced", down, held=held)
            await anext(changes)


def create_app(db: tercet.Client, probes: tercet.Spread) -> FastAPI:
    app = FastAPI()

    @app.put("/sites")
    async def add(url: HttpUrl) -> Site:
        return await db.call(Monitor.add, str(url))

    @app.get("/sites")
    async def sites() -> dict[str, Site]:
        return await db.call(Monitor.read)

    @app.get("/owners")
    async def owners() -> dict[str, str]:
        return (await probes.placement()).owners

    @app.post("/backup")
    async def back_up() -> dict[str, int]:
        return {"revision": await db.save_snapshot("backup.db")}

    @app.exception_handler(tercet.Unavailable)
    @app.exception_handler(tercet.OutcomeUnknown)
    async def unavailable(_: Request, error: tercet.TercetError) -> Response:
        return Response(str(error), 503)

    return app


async def serve(name: str, peers: dict[str, str], http_address: str) -> None:
    """Run a node. At SIGTERM, it stops serving, hands over its work, and transfers its leadership."""
    config = hypercorn.Config.from_mapping(bind=http_address)
    async with (
        tercet.member(name, peers=peers, machines=[Monitor]) as db,
        db.spread("probes", Monitor.sites, probe, db) as probes,  # one task for each row
        db.spread("alerts", ["singleton"], alert, db),
    ):
        app = create_app(db, probes)
        with trio.open_signal_receiver(signal.SIGTERM) as signals:
            await hypercorn.trio.serve(app, config, shutdown_trigger=lambda: anext(signals))  # type: ignore[arg-type]


if __name__ == "__main__":
    trio.run(serve, sys.argv[1], PEERS, f"127.0.0.1:{sys.argv[2]}")
