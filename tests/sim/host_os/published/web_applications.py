"""Django, Kinto, Procrastinate and Radicale run from their documented commands, under the default faults.

The clients retry every request whose outcome is unknown, so each of their steps is idempotent. A client
restarts after a crash, and finds its progress in an object of the test.
"""

from __future__ import annotations

import http.client
import json
import re
import subprocess
import sys
import time
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from http.cookies import SimpleCookie
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlencode

import procrastinate
import psycopg
import pytest
import trio

import tercet
from tercet import SimulatedWorld
from tercet.sim.testbed.host import CommandProgram

T = TypeVar("T")

SEEDS = 5
POSTGRESQL = {"db": "postgresql"}
WEB_HOSTS = ("web1", "web2")
PORT = 8000
#: Without this timeout, a server that loses power inside a transaction keeps its row locks.
DATABASE_ENV = {"PGOPTIONS": "-c idle_in_transaction_session_timeout=5s"}
CREDENTIALS = {"Authorization": "Basic YWRhOnNlY3JldA=="}  # ada:secret
ATTEMPTS_MAX = 60


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    text: str

    def cookie(self, name: str) -> str:
        return SimpleCookie("; ".join(self.headers.get_all("Set-Cookie", [])))[name].value


def request(
    host: str, method: str, path: str, headers: dict[str, str], body: str = "", retried: Collection[int] = ()
) -> Response:
    """Return the first complete response whose status is below 500 and not in ``retried``.

    Raises:
        TimeoutError: All attempts have failed. Any of them may have taken effect.
    """
    outcome: object = None
    for _ in range(ATTEMPTS_MAX):
        try:
            with closing(http.client.HTTPConnection(host, PORT, timeout=5)) as connection:
                connection.request(method, path, body or None, headers)
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            outcome = error
        else:
            outcome = response.status
            # If a server dies while it sends its headers, http.client accepts the part that has arrived.
            is_complete = "Content-Length" in response.headers or response.chunked or response.status == 204
            if is_complete and response.status < 500 and response.status not in retried:
                return Response(response.status, response.headers, text)
        time.sleep(1)
    raise TimeoutError(f"{method} {path} on {host} failed {ATTEMPTS_MAX} times, last with {outcome!r}")


# -- Django -----------------------------------------------------------------------------------------

DJANGO_SETTINGS = """
SECRET_KEY = "the same in every run"
ALLOWED_HOSTS = ["*"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql", "HOST": "db", "NAME": "postgres", "USER": "postgres"
    }
}
"""
CSRF_TOKEN = "t" * 32


@pytest.fixture(scope="module")
def django_project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("django")
    subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", directory], check=True)
    with open(directory / "mysite/settings.py", "a") as settings:
        settings.write(DJANGO_SETTINGS)
    return directory


async def migrate_django(world: SimulatedWorld, django_project: Path) -> None:
    host = world.host("admin", env={"DJANGO_SUPERUSER_PASSWORD": "secret"}, directory=django_project)
    await host.run("python manage.py migrate")
    await host.run("python manage.py createsuperuser --noinput --username ada --email ada@example.com")


def post_form(host: str, path: str, session: str, **fields: str) -> Response:
    headers = {
        "Content-Type": "application/x-www-form-urlencoded",
        "Cookie": f"csrftoken={CSRF_TOKEN}; sessionid={session}",
        "X-CSRFToken": CSRF_TOKEN,
    }
    # Django responds with 400 to a database error while it updates a session.
    return request(host, "POST", path, headers, urlencode(fields), retried=[400])


def is_logged_in(host: str, session: str) -> bool:
    response = request(host, "GET", "/admin/", {"Cookie": f"sessionid={session}"})
    assert response.status in (200, 302), response
    return response.status == 200


def log_in_twice_and_out_once(sessions: list[str]) -> None:
    for host in WEB_HOSTS[len(sessions) :]:
        response = post_form(host, "/admin/login/?next=/admin/", "", username="ada", password="secret")
        assert response.status == 302, response
        sessions.append(response.cookie("sessionid"))
    assert is_logged_in("web2", sessions[0])
    assert post_form("web1", "/admin/logout/", sessions[1]).status in (200, 302)


@tercet.simulate(
    servers=POSTGRESQL, setup=migrate_django, clients=1, seeds=SEEDS, shared_packages=["psycopg"]
)
async def test_django_servers_agree_on_logins_and_logouts(
    world: SimulatedWorld, django_project: Path
) -> None:
    for host in WEB_HOSTS:
        world.host(
            host, f"gunicorn mysite.wsgi -b 0.0.0.0:{PORT} -w 2", env=DATABASE_ENV, directory=django_project
        )
    sessions: list[str] = []
    await world.run_clients(log_in_twice_and_out_once, sessions)
    await world.wait_until_healed()
    for host in WEB_HOSTS:
        assert await world.clients[0].run(is_logged_in, host, sessions[0])
        assert not await world.clients[0].run(is_logged_in, host, sessions[1])


# -- Kinto ------------------------------------------------------------------------------------------

KINTO_CONFIG = """
[server:main]
use = egg:waitress#main
host = 0.0.0.0
port = %(http_port)s

[app:main]
use = egg:kinto
multiauth.policies = basicauth
kinto.userid_hmac_secret = secret
kinto.storage_backend = kinto.core.storage.postgresql
kinto.storage_url = postgresql+psycopg2://postgres@db/postgres
kinto.cache_backend = kinto.core.cache.postgresql
kinto.cache_url = postgresql+psycopg2://postgres@db/postgres
kinto.permission_backend = kinto.core.permission.postgresql
kinto.permission_url = postgresql+psycopg2://postgres@db/postgres
"""
COLLECTION = "/v1/buckets/shop/collections/orders"
RECORDS = ["first", "second", "third"]
#: Both servers use one copy of these, which saves their imports.
KINTO_LIBRARIES = ["sqlalchemy", "psycopg2", "jsonschema", "requests"]


@pytest.fixture(scope="module")
def kinto_project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("kinto")
    (directory / "kinto.ini").write_text(KINTO_CONFIG)
    return directory


async def migrate_kinto(world: SimulatedWorld, kinto_project: Path) -> None:
    await world.host("admin", directory=kinto_project).run("kinto migrate --ini kinto.ini")


def create_object(host: str, path: str) -> None:
    headers = CREDENTIALS | {"Content-Type": "application/json", "If-None-Match": "*"}
    response = request(host, "PUT", path, headers, "{}", retried=[409])
    assert response.status in (201, 412), response  # with 412, an earlier attempt has created it


def changes_since(host: str, timestamp: str) -> tuple[list[str], str]:
    """Return the records that have changed after ``timestamp``, oldest first, and the next timestamp."""
    path = f"{COLLECTION}/records?_since={timestamp}&_sort=last_modified"
    response = request(host, "GET", path, CREDENTIALS)
    assert response.status == 200, response
    names = [record["id"] for record in json.loads(response.text)["data"]]
    return names, response.headers["ETag"].strip('"')


def write_and_synchronize(timestamps: list[str]) -> None:
    create_object("web1", "/v1/buckets/shop")
    create_object("web2", COLLECTION)
    for number in range(len(timestamps) - 1, len(RECORDS)):
        create_object(WEB_HOSTS[number % 2], f"{COLLECTION}/records/{RECORDS[number]}")
        names, timestamp = changes_since(WEB_HOSTS[(number + 1) % 2], timestamps[-1])
        assert names == [RECORDS[number]]
        timestamps.append(timestamp)


@tercet.simulate(
    servers=POSTGRESQL, setup=migrate_kinto, clients=1, seeds=SEEDS, shared_packages=KINTO_LIBRARIES
)
async def test_kinto_reports_each_change_once(world: SimulatedWorld, kinto_project: Path) -> None:
    for host in WEB_HOSTS:
        world.host(
            host, f"kinto start --ini kinto.ini --port {PORT}", env=DATABASE_ENV, directory=kinto_project
        )
    await world.run_clients(write_and_synchronize, ["0"])
    await world.wait_until_healed()
    for host in WEB_HOSTS:
        names, _ = await world.clients[0].run(changes_since, host, "0")
        assert names == RECORDS


# -- Procrastinate ----------------------------------------------------------------------------------

DATABASE_URL = "postgresql://postgres@db/postgres"
PROCRASTINATE_TASKS = f"""
import procrastinate
import psycopg

app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo="{DATABASE_URL}"))


@app.task(name="record", pass_context=True, retry=procrastinate.RetryStrategy(wait=1))
def record(context):
    with psycopg.connect("{DATABASE_URL}", autocommit=True) as database:
        database.execute("INSERT INTO executions VALUES (%s, %s)", [context.job.id, context.job.attempts])
"""
PROCRASTINATE = "procrastinate --app tasks.app"
JOB_DELAYS = [0, 0, 2]  # in seconds


@pytest.fixture(scope="module")
def procrastinate_project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("procrastinate")
    (directory / "tasks.py").write_text(PROCRASTINATE_TASKS)
    return directory


def execute(statement: str) -> list[tuple[Any, ...]]:
    with psycopg.connect(DATABASE_URL, autocommit=True) as database:
        cursor = database.execute(statement)
        return cursor.fetchall() if cursor.description else []


async def migrate_procrastinate(world: SimulatedWorld, procrastinate_project: Path) -> None:
    host = world.host("admin", env={"PYTHONPATH": "."}, directory=procrastinate_project)
    await host.run(f"{PROCRASTINATE} schema --apply")
    await host.run(execute, "CREATE TABLE executions (job bigint, attempt integer)")


def with_queue(action: Callable[[procrastinate.App], T]) -> T:
    """Return the result of ``action``, and repeat it with a new connection after a database error."""
    for _ in range(ATTEMPTS_MAX):
        app = procrastinate.App(
            connector=procrastinate.SyncPsycopgConnector(conninfo=DATABASE_URL, min_size=1)
        )
        with suppress(procrastinate.exceptions.ConnectorException, psycopg.OperationalError), app.open():
            return action(app)
        time.sleep(1)
    raise TimeoutError(f"the database has failed {ATTEMPTS_MAX} times")


def defer_jobs(app: procrastinate.App, jobs: list[int]) -> None:
    for delay in JOB_DELAYS[len(jobs) :]:
        jobs.append(app.configure_task("record", schedule_in={"seconds": delay}).defer())


def finish_jobs(app: procrastinate.App) -> None:
    """Wait until all jobs have succeeded. Procrastinate leaves the retry of stalled jobs to its user."""
    for second in range(1, 60):
        unfinished = [job for job in app.job_manager.list_jobs() if job.status != "succeeded"]
        if not unfinished:
            return
        for job in unfinished:
            if job.status == "doing" and second % 5 == 0:
                app.job_manager.retry_job_by_id(job.id, retry_at=procrastinate.utils.utcnow())
        time.sleep(1)
    raise AssertionError(f"these jobs have not finished: {unfinished}")


@tercet.simulate(
    servers=POSTGRESQL, setup=migrate_procrastinate, clients=1, seeds=SEEDS, shared_packages=["psycopg"]
)
async def test_procrastinate_runs_each_job_and_no_attempt_twice(
    world: SimulatedWorld, procrastinate_project: Path
) -> None:
    command = f"{PROCRASTINATE} worker"
    env = DATABASE_ENV | {"PYTHONPATH": "."}
    hosts = [world.host(name, env=env, directory=procrastinate_project) for name in ("worker1", "worker2")]
    workers = [host.start(command) for host in hosts]
    client = world.clients[0]
    jobs: list[int] = []
    producer = client.start(with_queue, lambda app: defer_jobs(app, jobs))
    while not producer.exited:
        with trio.move_on_after(40):
            await producer.wait()
        producer.kill()  # psycopg has no timeout for a statement whose server has lost power
    await trio.sleep(6)  # the workers poll for the delayed job every 5 s
    await world.wait_until_healed()
    async with trio.open_nursery() as nursery:
        for worker in workers:
            nursery.start_soon(restart_after_exit, worker, command)
        await client.run(with_queue, finish_jobs)
        nursery.cancel_scope.cancel()
    executions = await client.run(execute, "SELECT job, attempt FROM executions")
    assert {job for job, _ in executions} >= set(jobs)
    assert len(set(executions)) == len(executions), executions


async def restart_after_exit(program: CommandProgram, command: str) -> None:
    """Act as ``restart: always``. A worker exits with status 0 if its listener or its heartbeat fails."""
    while True:
        await trio.sleep(1)
        if program.exited:
            program = program.host.start(command)


# -- Radicale ---------------------------------------------------------------------------------------

RADICALE = (
    f"radicale --config '' --hosts 0.0.0.0:{PORT} --auth-type none"
    " --storage-filesystem-folder /data/calendars"
)
EVENT_PATH = "/ada/calendar/meeting.ics"
EVENT = """BEGIN:VCALENDAR
VERSION:2.0
BEGIN:VEVENT
UID:meeting
DTSTAMP:20231101T000000Z
DTSTART:20231201T090000Z
SUMMARY:{}
END:VEVENT
END:VCALENDAR
"""


def call_radicale(
    method: str, path: str, body: str = "", condition: dict[str, str] | None = None
) -> Response:
    # Radicale responds with 400 if it cannot write an item.
    return request("calendar", method, path, CREDENTIALS | (condition or {}), body, retried=[400])


def read_guests() -> tuple[list[str], dict[str, str]]:
    """Return the names in the event's summary, and the header that makes a write depend on this read."""
    response = call_radicale("GET", EVENT_PATH)
    if response.status == 404:
        return [], {"If-None-Match": "*"}
    assert response.status == 200, response
    return re.findall(r"guest\d", response.text), {"If-Match": response.headers["ETag"]}


def add_guest(name: str) -> None:
    response = call_radicale("MKCALENDAR", "/ada/calendar/")
    assert response.status == 201 or "resource-must-be-null" in response.text, response
    for _ in range(ATTEMPTS_MAX):
        guests, condition = read_guests()
        if name in guests:
            return
        response = call_radicale("PUT", EVENT_PATH, EVENT.format(" ".join([*guests, name])), condition)
        if response.status != 412:
            assert response.status in (201, 204), response
            return
    raise AssertionError(f"{ATTEMPTS_MAX} conditional writes were rejected")


@tercet.simulate(clients=3, seeds=SEEDS)
async def test_radicale_loses_no_conditional_update(world: SimulatedWorld) -> None:
    world.host("calendar", RADICALE)
    names = ["guest1", "guest2", "guest3"]
    programs = [host.start(add_guest, name) for host, name in zip(world.clients, names, strict=True)]
    for program in programs:
        await program.wait()
    await world.wait_until_healed()
    guests, _ = await world.clients[0].run(read_guests)
    assert sorted(guests) == names
