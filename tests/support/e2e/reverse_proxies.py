"""Debian's nginx and HAProxy in front of a member, in their ordinary configurations."""

from __future__ import annotations

import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tercet.net.real.launch import spawn, wait_or_kill

from .processes import HOST, environment, free_ports, wait_until
from tests.support.net.tls.certificates import Pair


@dataclass(frozen=True)
class Tls:
    """The files with which a proxy both accepts and dials TLS."""

    ca_file: str
    pair: Pair


@dataclass
class Proxy:
    """A running proxy."""

    port: int
    url: str
    process: subprocess.Popen[bytes]
    kind: str
    log: Path

    def reload(self) -> None:
        """Start new workers. The old ones end their connections gracefully."""
        if self.kind == "nginx":
            self.process.send_signal(signal.SIGHUP)
            return

        # HAProxy accepts connections before its master has started. Until then, the signal is lost.
        def is_reloading() -> bool:
            if "Reloading" in self.log.read_text():
                return True
            self.process.send_signal(signal.SIGUSR2)
            return False

        wait_until("HAProxy reloads", is_reloading)


@contextmanager
def running_proxy(
    kind: str, directory: Path, backend_port: int, tls: Tls | None = None, idle_seconds: int = 90
) -> Iterator[Proxy]:
    """Run the proxy ``kind``: "nginx", "haproxy" or "haproxy-tcp". It ends streams that are idle too long."""
    (port,) = free_ports(1)
    directory = directory / f"{kind}-{port}"
    directory.mkdir()
    config = directory / "proxy.conf"
    if kind == "nginx":
        config.write_text(_nginx_config(directory, port, backend_port, tls, idle_seconds))
        argv = ["nginx", "-c", str(config), "-e", str(directory / "error.log")]
    else:
        mode = "tcp" if kind == "haproxy-tcp" else "http"
        config.write_text(_haproxy_config(directory, port, backend_port, tls, idle_seconds, mode))
        argv = ["haproxy", "-W", "-db", "-f", str(config)]
    process = spawn(argv, directory / "proxy.log", environment())
    try:
        wait_until(f"{kind} listens or exits", lambda: _accepts(port) or process.poll() is not None)
        assert process.poll() is None, (directory / "proxy.log").read_text()
        url = f"{'http' if tls is None else 'https'}://{HOST}:{port}"
        yield Proxy(port, url, process, kind, directory / "proxy.log")
    finally:
        process.terminate()
        wait_or_kill(process, 10)


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


def _nginx_config(directory: Path, port: int, backend_port: int, tls: Tls | None, idle_seconds: int) -> str:
    paths = " ".join(
        f"{name}_temp_path {directory};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    certificates = ""
    if tls is not None:
        certificates = f"""
            ssl_certificate {tls.pair.cert_file}; ssl_certificate_key {tls.pair.key_file};
            grpc_ssl_verify on; grpc_ssl_trusted_certificate {tls.ca_file}; grpc_ssl_name localhost;"""
    return f"""
        user root root; daemon off; pid {directory}/nginx.pid; events {{ worker_connections 1000; }}
        http {{
            access_log off; {paths}
            upstream members {{ server {HOST}:{backend_port}; keepalive 128; }}
            server {{
                listen {HOST}:{port} http2 {"ssl" if tls else ""}; {certificates}
                client_max_body_size 0;
                grpc_read_timeout {idle_seconds}s;
                location / {{ grpc_pass {"grpcs" if tls else "grpc"}://members; }}
            }}
        }}"""


def _haproxy_config(
    directory: Path, port: int, backend_port: int, tls: Tls | None, idle_seconds: int, mode: str
) -> str:
    front = back = "" if mode == "tcp" else "proto h2"
    if tls is not None and mode == "http":
        bundle = directory / "bundle.pem"
        bundle.write_text(Path(tls.pair.cert_file).read_text() + Path(tls.pair.key_file).read_text())
        front = f"ssl crt {bundle} alpn h2,http/1.1"
        back = f"ssl ca-file {tls.ca_file} alpn h2,http/1.1"
    return f"""
        global
          maxconn 200
        defaults
          mode {mode}
          retries 0
          timeout connect 90s
          timeout client {idle_seconds}s
          timeout server {idle_seconds}s
        listen members
          bind {HOST}:{port} {front}
          server member {HOST}:{backend_port} {back}\n"""
