"""A Flask application whose threads and worker processes share a lock and their configuration."""

import os
import threading
from contextlib import suppress

from flask import Flask

import tercet

app = Flask(__name__)
db = tercet.connect_sync()  # one client for all threads; it reconnects in each forked worker
settings = db.range(prefix="web/settings/").as_dict()


def follow_settings() -> None:
    global settings
    while True:
        with suppress(tercet.Unavailable):  # raised only before the first view
            for view in db.views(prefix="web/settings/"):
                settings = view


def start_watcher() -> None:
    threading.Thread(target=follow_settings, daemon=True).start()


start_watcher()
os.register_at_fork(after_in_child=start_watcher)  # threads do not survive gunicorn's --preload


@app.get("/")
def greet() -> dict[str, object]:
    return {"greeting": settings.get("web/settings/greeting", "hello"), "worker": os.getpid()}


@app.post("/tickets")
def issue_ticket() -> dict[str, object]:
    with db.lock("web/lock", ttl=5, wait=30) as held:
        ticket = int(db.get("web/last-ticket") or "0") + 1
        db.put("web/last-ticket", str(ticket), held=held)
    return {"ticket": ticket}


@app.errorhandler(tercet.Conflict)
@app.errorhandler(tercet.NotAcquired)
def lock_not_held(error: tercet.Rejected) -> tuple[dict[str, str], int]:
    return {"error": str(error)}, 409


@app.errorhandler(tercet.Unavailable)
@app.errorhandler(tercet.OutcomeUnknown)
def unavailable(error: tercet.TercetError) -> tuple[dict[str, str], int]:
    return {"error": str(error)}, 503
