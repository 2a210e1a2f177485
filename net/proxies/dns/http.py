"""The HTTP endpoints of ``tercet dns``: Prometheus HTTP service discovery, metrics and health."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ...config.member_config import MemberConfig
from ...server.http.handlers import JSON, TEXT, Request, Response, plain_error
from ...telemetry.metrics import CONTENT_TYPE
from ...world import World
from .catalog import DataCenters, Unavailable
from .instance import Instance
from .zone import Zone


class DiscoveryHandler(Collector):
    """A ``net.server.http.handlers.Router``.

    It collects its own metrics: a member's would include ``etcd_server_has_leader 0`` and trigger alerts.
    """

    gateway: Final = None
    config: Final = MemberConfig()

    def __init__(self, datacenters: DataCenters, zone: Zone) -> None:
        self._datacenters = datacenters
        self._zone = zone
        self._registry = CollectorRegistry()
        self._registry.register(self)

    async def handle(self, world: World, request: Request) -> Response:
        """Return the response to a request; 503 while the instances are unknown."""
        if request.method not in ("GET", "HEAD"):
            return plain_error(405, "Method Not Allowed", [("Allow", "GET, HEAD")])
        try:
            if request.path == "/sd/prometheus":
                return self._targets(request)
            if request.path == "/health":
                self._datacenters.catalog()  # raises until the local registry has been read
                return Response(200, [TEXT], b"ok\n")
        except Unavailable as problem:
            return plain_error(503, str(problem))
        if request.path == "/metrics":
            return Response(200, [("Content-Type", CONTENT_TYPE)], generate_latest(self._registry))
        return plain_error(404, "404 page not found; try /sd/prometheus, /metrics or /health")

    def _targets(self, request: Request) -> Response:
        """Return one target group per instance, in the format of Prometheus' ``http_sd_configs``."""
        service = _parameter(request, "service")
        tag = _parameter(request, "tag")
        datacenter = _parameter(request, "datacenter")
        if datacenter and datacenter not in self._datacenters.catalogs:
            return plain_error(
                404, f"unknown data center; use one of {', '.join(self._datacenters.catalogs)}"
            )
        catalog = self._datacenters.catalog(datacenter)
        services = [service] if service else catalog.services()
        groups = [
            _target_group(instance, name, catalog.name)
            for name in services
            for instance in catalog.instances(name, tag)
        ]
        return Response(200, [JSON], msgspec.json.encode(groups))

    def collect(self) -> Iterator[Metric]:
        """Yield the current value of each metric."""
        age = _gauge("state_age_seconds", "Seconds since the served state was last known to be current.")
        instances = _gauge("instances", "Instances in the served state.")
        malformed = _gauge("malformed_entries", "Registry entries that are skipped.")
        for name, catalog in self._datacenters.catalogs.items():
            age.add_metric([name], catalog.age)
            instances.add_metric(
                [name], sum(len(catalog.instances(service)) for service in catalog.services())
            )
            malformed.add_metric([name], len(catalog.malformed))
        responses = CounterMetricFamily("tercet_dns_responses", "DNS responses by code.", labels=["rcode"])
        for code, count in self._zone.responses.items():
            responses.add_metric([code.name], count)
        yield from (age, instances, malformed, responses)


def _parameter(request: Request, name: str) -> str:
    """Return the first value of a query parameter in lowercase, or "" if it is absent."""
    return request.query.get(name, [""])[0].lower()


def _target_group(instance: Instance, service: str, datacenter: str) -> dict[str, object]:
    """Return the Prometheus target group of one instance."""
    return {
        "targets": [instance.address],
        "labels": {
            "__meta_tercet_service": service,
            "__meta_tercet_datacenter": datacenter,
            "__meta_tercet_tags": ",".join(("", *instance.tags, "")),  # such as ",a,b,"
            "__meta_tercet_weight": str(instance.weight),
        },
    }


def _gauge(name: str, help_text: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"tercet_dns_{name}", help_text, labels=["datacenter"])
