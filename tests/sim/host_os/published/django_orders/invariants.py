"""One simulated test of the project, with two web servers and a Celery worker. It names no fault.

``../django_bugs.py`` runs it on each version of the project.
"""

from __future__ import annotations

import json
import os
import time
from http.client import HTTPException
from pathlib import Path
from urllib.request import Request, urlopen

import redis
import trio

import tercet

PROJECT = Path(__file__).parent
ENV = {"DJANGO_SETTINGS_MODULE": "orders.settings", "ORDERS_BUG": os.environ.get("ORDERS_BUG", "")}
INITIAL_STOCK = 10
#: The orders that each web server receives from its customer.
ORDERS = {"web1": ["A", "B"], "web2": ["C"]}


def call(method, url, body=None):
    """Repeat a request until it succeeds, and return the response."""
    data = None if body is None else json.dumps(body).encode()
    while True:
        try:
            with urlopen(Request(url, data, method=method), timeout=10) as response:
                return json.load(response)
        except (OSError, ValueError, HTTPException):
            time.sleep(1)


def buy(url):
    """Place an order, and wait for its invoice. Redis can lose a task, so repeat the order after 30 s."""
    while True:
        call("PUT", url, {"product": "book"})
        for _ in range(15):
            time.sleep(2)
            if call("GET", url)["invoices"]:
                return


def shop(server):
    for order_id in ORDERS[server]:
        buy(f"http://{server}:8000/orders/{order_id}")


def check_final_state():
    with redis.Redis("redis") as broker:
        while broker.exists("celery", "unacked"):  # tasks that are queued or in progress
            time.sleep(2)
    order_ids = [order_id for of_server in ORDERS.values() for order_id in of_server]
    stock = call("GET", "http://web1:8000/products/book")["stock"]
    assert stock == INITIAL_STOCK - len(order_ids), "the stock is wrong"
    for order_id in order_ids:
        invoices = call("GET", f"http://web1:8000/orders/{order_id}")["invoices"]
        assert invoices == 1, "an order has several invoices"
    assert call("GET", "http://web1:8000/failed-tasks")["errors"] == [], "a task has failed"


async def migrate(world):
    host = world.host("web1", env=ENV, directory=PROJECT)
    await host.run("python manage.py migrate")
    await host.run("python manage.py loaddata products")


@tercet.simulate(servers={"db": "postgresql", "redis": "redis"}, setup=migrate, clients=2)
async def test_each_order_is_counted_and_invoiced_once(world):
    for server in ORDERS:
        world.host(server, "gunicorn orders.wsgi --bind 0.0.0.0:8000", env=ENV, directory=PROJECT)
    world.host("worker", "celery -A orders worker -P threads -c 2", env=ENV, directory=PROJECT)
    async with trio.open_nursery() as nursery:
        for client, server in zip(world.clients, ORDERS, strict=True):
            nursery.start_soon(client.run, shop, server)
    await world.wait_until_healed()
    await world.clients[0].run(check_final_state)
