"""``tercet dns`` and the programs that query it, as real processes on loopback."""

from __future__ import annotations

import base64
import csv
import json
import re
import ssl
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tercet.net.real.launch import TERCET, spawn, wait_or_kill

from .processes import HOST, TIMEOUT, Cluster, environment, free_ports, wait_until
from tests.support.net.tls.certificates import Pair
from tests.support.paths import ROOT

TERCETCTL = str(Path(sys.executable).with_name("tercetctl"))
#: The programs that ``python -m tests.tools discovery-acceptance`` installs.
TOOLS = ROOT / ".tools" / "discovery" / "bin"
#: The addresses of services of each size, and of one with three ports on one host.
SERVICES = {f"s{size}": [f"127.0.1.{n + 1}:8000" for n in range(size)] for size in (1, 30, 250)}
SERVICES["ports"] = [f"127.0.1.1:{port}" for port in (8000, 8001, 8002)]


def put_all(cluster: Cluster, entries: Mapping[str, str]) -> None:
    """Write permanent keys."""
    puts = [
        {
            "requestPut": {
                "key": base64.b64encode(key.encode()).decode(),
                "value": base64.b64encode(value.encode()).decode(),
            }
        }
        for key, value in entries.items()
    ]
    for start in range(0, len(puts), 100):
        assert cluster.members[0].http("/v3/kv/txn", {"success": puts[start : start + 100]})


def documented(page: str, pattern: str) -> str:
    """Return the first group of the only match of ``pattern`` in a page of the documentation."""
    (found,) = re.findall(pattern, (ROOT / "docs" / page).read_text(), re.DOTALL)
    return str(found)


def put_services(cluster: Cluster) -> None:
    put_all(
        cluster, {f"services/{name}/{one}": "" for name, addresses in SERVICES.items() for one in addresses}
    )


def get(port: int, path: str = "/") -> str:
    """Return the body of a successful response, or ""."""
    try:
        with urllib.request.urlopen(f"http://{HOST}:{port}{path}", timeout=TIMEOUT) as response:
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        error.close()
    except OSError:
        pass
    return ""


class Backend(ThreadingHTTPServer):
    """An HTTP server that responds with its address. ``/health`` fails unless it is ``healthy``."""

    healthy = True

    def __init__(self) -> None:
        super().__init__((HOST, 0), _BackendHandler)
        self.address = f"{HOST}:{self.server_port}"

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore the broken connection of a check that was cancelled."""


class _BackendHandler(BaseHTTPRequestHandler):
    server: Backend

    def do_GET(self) -> None:
        self.send_response(200 if self.server.healthy or self.path != "/health" else 503)
        self.end_headers()
        self.wfile.write(self.server.address.encode())

    def log_message(self, *_: object) -> None:
        pass


class Programs(ExitStack):
    """Starts programs with their files in ``directory``, and stops them at exit."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.dns_port, self.http_port, self.haproxy_port, self.prometheus_port = free_ports(4)

    def start(self, *argv: object) -> subprocess.Popen[bytes]:
        process = spawn([str(word) for word in argv], self.directory / "programs.log", environment())
        self.callback(wait_or_kill, process, 10)
        self.callback(process.terminate)
        return process

    def write(self, name: str, text: str) -> Path:
        (self.directory / name).write_text(text)
        return self.directory / name

    def start_dns(self, cluster: Cluster, *flags: str) -> None:
        listen = ("--listen", f"{HOST}:{self.dns_port}", "--http-listen", f"{HOST}:{self.http_port}")
        self.start(*TERCET, "dns", "--endpoints", cluster.endpoints, *listen, *flags)
        wait_until("tercet dns has read the registry", lambda: get(self.http_port, "/health"))

    def dig(self, *arguments: str) -> str:
        argv = ["dig", "-r", f"@{HOST}", "-p", str(self.dns_port), "+time=30", *arguments]
        return subprocess.run(argv, capture_output=True, text=True, check=True).stdout

    def start_backend(self, cluster: Cluster, service: str, *flags: str, tls: Pair | None = None) -> Backend:
        """Start a backend, and ``tercetctl register`` with an HTTP check for it; HTTPS if ``tls`` is set."""
        backend = self.enter_context(Backend())
        if tls is not None:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            context.load_cert_chain(tls.cert_file, tls.key_file)
            backend.socket = context.wrap_socket(backend.socket, server_side=True)
        threading.Thread(target=backend.serve_forever, args=(0.05,)).start()
        self.callback(backend.shutdown)
        check = ("--check", f"{'https' if tls else 'http'}://{backend.address}/health")
        self.start(
            TERCETCTL, "--endpoints", cluster.endpoints, "register", service, backend.address, *check, *flags
        )
        return backend

    def start_haproxy(self, slots: Mapping[str, int]) -> None:
        """Start HAProxy, without checks or retries of its own. The path ``/NAME`` leads to that service."""
        config = f"""
            global
              maxconn 100
            defaults
              mode http
              retries 0
              timeout connect 30s
              timeout client 30s
              timeout server 30s
            resolvers tercet
              nameserver dns tcp@{HOST}:{self.dns_port}
              accepted_payload_size 65535
              hold nx 1s
              resolve_retries 1
            frontend main
              bind {HOST}:{self.haproxy_port}
              stats uri /stats
              stats show-legends
              use_backend %[path,word(1,/)]
        """
        for name, count in slots.items():
            config += f"backend {name}\n balance roundrobin\n"
            config += (
                f" server-template s {count} _{name}._tcp.service.tercet resolvers tercet init-addr none\n"
            )
        self.start("haproxy", "-db", "-f", self.write("haproxy.cfg", config))

    def start_nginx(self, http: str) -> None:
        """Start nginx with these directives in its ``http`` block."""
        directory, names = self.directory, ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = " ".join(f"{name}_temp_path {directory};" for name in names)
        config = f"""
            user root root; daemon off; master_process off; pid {directory}/nginx.pid; events {{}}
            http {{ access_log off; {paths} {http} }}"""
        self.start(TOOLS / "nginx", "-c", self.write("nginx.conf", config), "-e", directory / "nginx.log")

    def haproxy_servers(self, service: str) -> list[str]:
        """Return the sorted addresses of the servers that HAProxy uses for a service."""
        rows = csv.DictReader(get(self.haproxy_port, "/stats;csv").splitlines())
        return sorted(
            row["addr"] for row in rows if row["# pxname"] == service and row["status"] == "no check"
        )

    def wait_for_haproxy(self, service: str, addresses: Iterable[str]) -> None:
        wait_until(
            lambda: f"HAProxy uses {addresses} instead of {self.haproxy_servers(service)}",
            lambda: self.haproxy_servers(service) == sorted(addresses),
        )

    def start_prometheus(self) -> None:
        """Start Prometheus with one job that discovers all services."""
        url = f"http://{HOST}:{self.http_port}/sd/prometheus"
        job = {"job_name": "http", "scrape_interval": "1d", "http_sd_configs": [{"url": url}]}
        config = self.write("prometheus.yml", json.dumps({"scrape_configs": [job]}))
        self.start(
            "prometheus", f"--config.file={config}", f"--storage.tsdb.path={self.directory / 'tsdb'}",
            f"--web.listen-address={HOST}:{self.prometheus_port}",
        )  # fmt: skip


def rolling_restart(directory: Path, proxy: str, restarts: int) -> Counter[str]:
    """Restart three backends in turn, ``restarts`` times in total, at 40 requests per second.

    The proxy (``haproxy`` or ``nginx``) and the backends are configured as in the tutorial. Return the number
    of responses by backend number, and of failed requests under "".
    """
    with Cluster(directory) as cluster, Programs(directory) as programs, ThreadPoolExecutor(32) as pool:
        programs.start_dns(cluster)
        port, *ports = free_ports(4)
        pattern = r"haproxy.cfg <<EOF\n(.*?)> EOF" if proxy == "haproxy" else r"```nginx\n(.*?)```"
        config = re.sub(r"(?m)^> ", "", documented("reference/service-discovery.md", pattern))
        config = config.replace(":8600", f":{programs.dns_port}").replace(":8080", f":{port}")
        if proxy == "haproxy":
            programs.start("haproxy", "-db", "-f", programs.write("haproxy.cfg", config))
        else:
            programs.start_nginx(config)

        def start_backend(number: int) -> subprocess.Popen[bytes]:
            root, address = directory / f"backend{number}", f"{HOST}:{ports[number]}"
            root.mkdir(exist_ok=True)
            (root / "index.html").write_text(str(number))
            return programs.start(
                TERCETCTL, "--endpoints", cluster.endpoints, "register", "web", address, f"--check=http://{address}/",
                "--", sys.executable, "-m", "http.server", "-b", HOST, "-d", root, ports[number],
            )  # fmt: skip

        backends = [start_backend(number) for number in range(3)]
        wait_until("the proxy uses all backends", lambda: {get(port) for _ in range(6)} == {"0", "1", "2"})
        requests: list[Future[str]] = []
        done = threading.Event()

        def send_requests() -> None:
            started = time.monotonic()
            while not done.wait(started + len(requests) / 40 - time.monotonic()):
                requests.append(pool.submit(get, port))

        load = pool.submit(send_requests)
        try:
            for number in (count % 3 for count in range(restarts)):
                backends[number].terminate()
                assert backends[number].wait(TIMEOUT) == 143
                backends[number], sent = start_backend(number), len(requests)
                wait_until(
                    f"the proxy uses backend {number} again",
                    lambda n=number, first=sent: any(one.result() == str(n) for one in requests[first:]),
                )
        finally:
            done.set()
        load.result()
        served = Counter(one.result() for one in requests)
        for backend in backends:
            backend.kill()  # skips the drain; its command gets SIGTERM
        return served
