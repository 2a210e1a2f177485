"""Run the commands of docs/deploy.md on three hosts that are made of namespaces."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.docs.shell import UNSHARE, Shell, run_commands, sections
from tests.support.paths import DOCS, SUPPORT

pytestmark = pytest.mark.costly


@pytest.mark.needs("ip", "curl")
def test_guide_leads_from_empty_hosts_to_a_tls_cluster(tmp_path: Path) -> None:
    if not (shutil.which("unshare") and shutil.which("nsenter")):
        pytest.skip("not installed: unshare, nsenter")
    probe = "ip link add type bridge && ip link add type veth && unshare --mount mount -n --rbind /etc /etc"
    if subprocess.run([*UNSHARE, "sh", "-c", probe], capture_output=True).returncode:
        pytest.skip("this host does not allow user, network and mount namespaces")
    for directory in ("packaging", "examples"):
        (tmp_path / directory).symlink_to(DOCS.parent / directory)
    shell = Shell(tmp_path)
    try:
        status, output = shell.run(f". {shlex.quote(str(SUPPORT / 'docs' / 'three_hosts.sh'))}")
        assert status == 0, output
        # The status of a loop is that of its last command, so report the failures of the others.
        shell.run("set -E; trap 'echo \"$BASH_COMMAND\" >> failed' ERR")
        for commands in sections((DOCS / "deploy.md").read_text()).values():
            run_commands(commands, shell)
    finally:
        shell.kill()
        shell.process.communicate()
    assert not (tmp_path / "failed").exists(), (tmp_path / "failed").read_text()
    assert list(tmp_path.glob("host*/etc/tercet/ca.key")) == []
    assert (tmp_path / "host1/var/cache/tercet-backup/backup.prom").exists()
