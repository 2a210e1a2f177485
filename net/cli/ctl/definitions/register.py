"""The definition of ``register``, a Tercet extension."""

from __future__ import annotations

from typing import Final

from tercet.net.config.goflags.parser import Flag, bool_flag, text_flag

from .command import Command


def _verbatim(name: str, text: str) -> Flag:
    """Define a flag that collects each of its values without splitting it at commas."""
    return Flag(name, "strings", (), text, parse=lambda value: (value,))


REGISTER: Final = Command(
    "register <service> <host:port> [-- command ...]",
    "Registers an instance of a service while it is healthy",
    "commands.register:register",
    long=(
        "Keeps an instance in the registry that 'tercet dns' serves, until interrupted or until the command\n"
        "exits. With --check, it is registered only while the check, which runs on this host, passes.\n\n"
        "On SIGTERM or SIGINT, it deregisters, waits for --drain, and then stops the command. Other signals\n"
        "are forwarded to the command, and the exit status is the command's.\n\n"
        "The default --drain covers the TTL of the DNS records, and the polling of HAProxy and nginx. An\n"
        "instance that was never registered does not drain. Without a command, the process drains only if\n"
        "--drain is given. Each further Ctrl-C skips a wait, but a repeated SIGTERM does not.\n\n"
        "The status is 128 + N after signal N, 127 if the command does not exist, and 126 if it cannot be\n"
        "executed. The command has no controlling terminal. Processes that leave its process group are not\n"
        "stopped. On Linux, it gets the stop signal if this process is killed.\n\n"
        "A failed check is printed with up to 600 bytes of its output. A program is killed at\n"
        "--check-timeout, and pipes or variables need sh -c. A redirect to the name in the Host header goes\n"
        "to the instance. With --user, the first login must succeed, even with a check.\n\n"
        "$ register web 10.0.0.1:8080 --check http://127.0.0.1:8080/health -- ./server\n"
        "$ register db 10.0.0.2:5432 --check 'exec:pg_isready -q' --tag primary"
    ),
    flags=(
        _verbatim("check", "health check: an http[s]://, grpc[s]:// or tcp:// URL, or exec:COMMAND"),
        text_flag("check-cacert", "CA file for verifying the checked service, instead of the system's CAs"),
        text_flag("check-cert", "client certificate file for the check"),
        _verbatim("check-header", "'NAME: VALUE' to send with an HTTP or gRPC check; may be repeated"),
        text_flag("check-key", "private key file for --check-cert"),
        text_flag("check-tls-server-name", "name to verify in the service's certificate, and to send as SNI"),
        bool_flag("check-tls-skip-verify", "do not verify the service's certificate; allows impersonation"),
        Flag("check-timeout", "duration", 1.0, "time after which a check counts as failed"),
        Flag(
            "drain", "duration", 5.0, "time for clients to notice the deregistration before the command stops"
        ),
        Flag("grace-period", "duration", 30.0, "time between the command's stop signal and SIGKILL"),
        text_flag("stop-signal", "signal that stops the command gracefully", "TERM"),
        Flag("fall", "int", 2, "consecutive failed checks that deregister the instance"),
        Flag("interval", "duration", 1.0, "time between the starts of two checks"),
        text_flag("prefix", "key prefix of the registry", "services/"),
        Flag("rise", "int", 1, "consecutive passed checks that register the instance"),
        Flag("tag", "strings", (), "tag to look up as TAG.SERVICE.service.tercet; may be repeated"),
        Flag("ttl", "int", 5, "seconds until the entry expires if this process dies"),
        Flag("weight", "int", 1, "share of the traffic relative to other instances, 1 to 255"),
    ),
    hidden=True,  # abbreviations and suggestions must match etcdctl's
    holds_signals=True,
    is_ours=True,
)
