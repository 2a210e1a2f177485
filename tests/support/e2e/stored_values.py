"""The samples ``values-*``, which ``stored_data`` saves: values that leave out attributes, and served keys.

Rows, a stored result and the named arguments of timers each have a ``Struct``, a dataclass, a Pydantic model
with unset fields, and a ``TypedDict``. The rows and the timers have arrived once from a typed client, and
once as partial JSON. Another result is a ``Struct`` that omits its defaults, and a stored rejection has a
``Decimal``. One process serves the key "ann", and an instance without a key.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

from . import profiles
from .processes import Cluster, environment, wait_until
from .samples import Samples, use_peers

FLAGS = ("--machine", f"{profiles.__file__}:Profiles")
_PARTIAL_JSON = ('{"scale": 150}', '{"email": "ann@example.com"}', '{"tier": "team"}', '{"city": "Oslo"}')


def save(samples: Samples, directory: Path) -> None:
    cluster = Cluster(directory)
    use_peers(cluster, *FLAGS)
    [member] = cluster.members
    member.program = [samples.program("tercet")]

    def is_online() -> bool:
        return "ann" in samples.ctl(member, "call", "profiles.online_names")

    with cluster:
        samples.ctl(member, "call", "profiles.put", "json row", *_PARTIAL_JSON)
        command = [str(samples.python), "-P", profiles.__file__, member.endpoint]
        with subprocess.Popen(command, env=environment()) as client:
            try:
                wait_until("the client serves", lambda: client.poll() is not None or is_online())
                assert client.poll() is None, "the client has failed"
            finally:
                client.kill()  # its leases stay
        samples.ctl(member, "call", "profiles.put_later", "json timer", *_PARTIAL_JSON)
        samples.ctl(member, "snapshot", "save", directory / "backup")
        samples.ctl(member, "machine", "export", "profiles", directory / "export")
        assert member.stop() == 0
    samples.add_data(member.data_dir, "values-data")
    samples.add_backup(directory / "backup", "values-backup")
    samples.add_export(directory / "export", "values-export")
