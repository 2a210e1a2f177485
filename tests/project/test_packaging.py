"""Check that the deployment files in ``packaging/`` use only existing flags, variables and keys."""

from __future__ import annotations

import configparser
import os
import re
import shutil
import ssl
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tercet.net.cli.ctl import backup
from tercet.net.common.portable import locked_directory
from tercet.net.config.access import guard_node
from tercet.net.config.command_line import parse
from tercet.net.config.flag_table import FLAGS
from tercet.net.real.launch import TERCET

from tests.support.e2e.processes import HOST, Cluster, environment
from tests.support.e2e.systemd_units import run_backup, settings_of
from tests.support.net.tls.certificates import Authority
from tests.support.paths import ROOT
from tests.support.plugins.software import missing_program
from tests.support.project.sources import PACKAGES, project_files

PACKAGING = ROOT / "packaging"
FILES = [
    "tercet.service", "tercet-backup.service", "tercet-backup.timer", "tercet.conf.yml", "Containerfile",
    "entrypoint", "compose.yaml", "statefulset.yaml",
]  # fmt: skip
VARIABLES = {"ETCD_" + name.upper().replace("-", "_") for name in FLAGS}


def test_image_builds_every_wheel_in_a_stage_with_a_compiler() -> None:
    _, build_stage, last_stage = (PACKAGING / "Containerfile").read_text().split("\nFROM ")
    assert re.match(r"\S+/python:[\d.]+ AS build", build_stage)  # "-slim" has no compiler
    assert "-c constraints.txt" in build_stage
    assert "--no-deps" not in build_stage
    assert "--no-index" in last_stage


@pytest.mark.costly
def test_systemd_unit_is_well_formed_and_starts_a_member() -> None:
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.read(PACKAGING / "tercet.service")
    assert parser.sections() == ["Unit", "Service", "Install"]
    settings = settings_of(PACKAGING / "tercet.service")
    assert ("ExecStart", "tercet") in settings
    assert ("Type", "notify") in settings
    names = [value.partition("=")[0] for name, value in settings if name == "Environment"]
    assert [name for name in names if name.startswith("ETCD_") and name not in VARIABLES] == []
    assert "ETCD_DATA_DIR" in names


def test_compose_members_compact_and_reject_foreign_pages() -> None:
    """``tests/e2e/deployment/test_containers.py`` runs them, but ends before their first compaction."""
    for service in yaml.safe_load((PACKAGING / "compose.yaml").read_text())["services"].values():
        startup = parse(service["command"], service["environment"])
        config = guard_node(startup.config, startup.given)
        assert config.auto_compaction_retention == 3600.0
        assert config.reject_cross_origin
        assert config.founds_only_on_request
        assert set(config.host_whitelist) == {"localhost", "127.0.0.1", *config.peers}


@pytest.mark.parametrize(
    ("variables", "starts"),
    [
        ({}, False),
        ({"ETCD_TRUSTED_NETWORK": "false", "TERCET_SECRET": ""}, False),
        ({"ETCD_TRUSTED_NETWORK": "true"}, True),
        ({"TERCET_SECRET": "5e" * 32}, True),
        ({"TERCET_SECRET_FILE": "/run/secrets/tercet"}, True),
        ({"ETCD_LISTEN_CLIENT_URLS": "http://0.0.0.0:2379"}, True),
    ],
)
def test_image_opens_its_default_address_only_to_whom_the_user_has_chosen(
    variables: dict[str, str], starts: bool, tmp_path: Path
) -> None:
    (tmp_path / "etcd").symlink_to("/bin/true")
    environment = {"PATH": f"{tmp_path}:/bin", **variables}
    done = subprocess.run(["/bin/sh", PACKAGING / "entrypoint"], env=environment, capture_output=True)
    assert (done.returncode == 0, b"needs a secret" not in done.stderr) == (starts, starts)


def test_systemd_lets_a_local_member_ask_the_kernel_for_its_clients_users() -> None:
    settings = dict(settings_of(PACKAGING / "tercet.service"))
    assert "AF_NETLINK" in settings["RestrictAddressFamilies"].split()


def test_systemd_never_gives_up_on_a_member_and_boots_without_it() -> None:
    """``tests/e2e/deployment/test_systemd.py`` shows the effect of each setting, but only nightly."""
    settings = dict(settings_of(PACKAGING / "tercet.service"))
    assert (settings["Restart"], settings["RestartPreventExitStatus"]) == ("always", "0")
    assert (settings["StartLimitIntervalSec"], settings["TimeoutStartSec"]) == ("0", "infinity")
    assert settings["DefaultDependencies"] == "no"
    assert settings["JobRunningTimeoutSec"] == "90s"


def test_statefulset_pods_form_the_cluster_that_the_guide_lists() -> None:
    """The tool ``statefulset`` runs the pods; this checks that manifest, guide and flags agree."""
    service, clients, budget, stateful_set = yaml.safe_load_all((PACKAGING / "statefulset.yaml").read_text())
    template = stateful_set["spec"]["template"]
    assert service["spec"]["publishNotReadyAddresses"]
    assert service["spec"]["selector"] == clients["spec"]["selector"] == template["metadata"]["labels"]
    assert budget["spec"]["selector"]["matchLabels"] == template["metadata"]["labels"]
    assert stateful_set["spec"]["serviceName"] == service["metadata"]["name"]
    domain = "{name}.{namespace}.svc.cluster.local".format(**service["metadata"])
    guide = (PACKAGING.parent / "docs" / "statefulset.md").read_text()
    assert f"DOMAIN={domain}\n" in guide
    config_map = dict(re.findall(r"(ETCD_\w+)=(\S+)", guide.replace("$DOMAIN", domain)))
    (container,) = template["spec"]["containers"]
    for name in ("tercet-0", "tercet-1", "tercet-2"):
        flags = [word.replace("$(POD_NAME)", name) for word in container["command"][1:]]
        config = parse(flags, config_map).config
        assert config.initial_cluster[name] == config.initial_advertise_peer_urls
        assert len(config.initial_cluster) == 3
        assert config.peers[name] == f"https://{name}.{domain}:2380"
        assert config.advertise_client_urls == (f"https://{name}.{domain}:2379",)


def test_prometheus_has_no_credential_and_scrapes_the_port_that_the_deployments_open() -> None:
    text = (PACKAGING / "monitoring" / "prometheus.yml").read_text()
    assert "tls_config" not in text  # not even in a comment
    (job,) = [job for job in yaml.safe_load(text)["scrape_configs"] if job["job_name"] == "tercet"]
    assert job.keys() == {"job_name", "static_configs"}
    (target,) = job["static_configs"][0]["targets"]
    config = parse(["--config-file", str(PACKAGING / "tercet.conf.yml")], {}).config
    assert config.listen_metrics_urls == (f"http://{target}",)
    url = f"http://0.0.0.0:{target.rpartition(':')[2]}"
    assert f"--listen-metrics-urls={url}\n" in (PACKAGING / "statefulset.yaml").read_text()
    assert f" ETCD_LISTEN_METRICS_URLS={url}" in (ROOT / "docs" / "deploy.md").read_text()


def test_sample_config_has_only_known_keys_and_parses() -> None:
    path = PACKAGING / "tercet.conf.yml"
    keys = yaml.safe_load(path.read_text())
    assert [key for key in keys if key not in FLAGS] == []
    startup = parse(["--config-file", str(path)], {})
    assert startup.warnings == ()
    assert startup.config.auto_compaction_retention == 3600.0
    assert "initial-cluster-state" not in startup.given  # "new" would found a cluster without a request


@pytest.mark.costly
@pytest.mark.needs("etcdctl")
def test_backup_service_saves_a_snapshot_and_keeps_the_last_48(tmp_path: Path) -> None:
    assert dict(settings_of(PACKAGING / "tercet-backup.service"))["TimeoutStartSec"] == "30min"  # < 1 hour
    (tmp_path / "20200101T000000Z.db.part").write_text("interrupted")
    for number in range(50):
        (tmp_path / f"20200101T0000{number:02}Z.db").write_text("old")
    with Cluster(tmp_path / "members", flags=[f"--quota-backend-bytes={8 << 20}"]) as cluster:
        assert run_backup(cluster.endpoints, tmp_path)
    recorded = (tmp_path / "backup.prom").read_text()
    assert abs(int(recorded.split()[1]) - time.time()) < 600
    (tmp_path / "backup.prom").unlink()
    assert not run_backup(f"{cluster.endpoints},{cluster.endpoints}", tmp_path)  # too many endpoints
    assert [path.name for path in tmp_path.iterdir() if path.suffix in (".prom", ".part")] == [
        "snapshots.prom"
    ]
    assert (tmp_path / "snapshots.prom").read_text() == "tercet_backup_snapshots 48\n"
    kept = sorted(tmp_path.glob("*.db"))
    assert len(kept) == 48
    status = subprocess.check_output(["etcdctl", "snapshot", "status", kept[-1]], text=True)
    assert re.fullmatch(r"\w+, \d+, \d+, .*\n", status)


@pytest.mark.costly
def test_snapshots_from_a_fast_clock_do_not_displace_the_new_one(tmp_path: Path) -> None:
    for number in range(48):
        (tmp_path / f"99990101T0000{number:02}Z.db").write_text("old")
    with Cluster(tmp_path / "members", flags=[f"--quota-backend-bytes={8 << 20}"]) as cluster:
        assert run_backup(cluster.endpoints, tmp_path)
    oldest, *others, newest = sorted(path.name for path in tmp_path.glob("*Z.db"))
    assert (oldest, len(others)) == ("99990101T000001Z.db", 46)
    assert newest.startswith("99990101T000048Z-2")


def test_backup_leaves_the_file_of_a_running_one_alone(tmp_path: Path) -> None:
    unfinished = tmp_path / "20200101T000000Z.db.part"
    unfinished.touch()
    with locked_directory(str(tmp_path)):
        result = CliRunner().invoke(backup.backup, [str(tmp_path)])
    assert (result.exit_code, unfinished.exists()) == (1, True)
    assert "another backup" in result.output


def test_snapshots_keep_their_names_and_the_order_of_saving_whatever_the_clock_does(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "manual.db").touch()
    names = []
    for year in (2027, 2028, 1970, 2029, 2029, 2040, 2030, 2031, 2041):
        names.append(backup._next_name(tmp_path, datetime(year, 12, 31, 23, 59, 59, tzinfo=UTC)))
        (tmp_path / names[-1]).touch(exist_ok=False)
        assert names[-1].endswith(f"{year}1231T235959Z.db")
    assert [path.name for path in backup._snapshots(tmp_path)] == names
    assert len({name[:16] for name in names}) == len(names)  # so that every locale sorts them alike
    assert ["-" in name for name in names] == [False, False, True, False, True, False, True, True, False]
    warnings = capsys.readouterr().err
    assert warnings.count("check this host's clock") == warnings.count("move the snapshots") == 4


@contextmanager
def disk_with_snapshots(mount_point: Path, size_mib: int) -> Iterator[Path]:
    """Yield a new file system with four snapshots of the timer, of 4 MiB each, and a manual one."""
    script = f"mount -t tmpfs -o size={size_mib}m tmpfs {mount_point} && echo mounted && cat"
    command = ["unshare", "-rm", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        if not owner.stdout.readline():
            missing_program("this host does not allow mounting a tmpfs (unshare -rm)")
        disk = Path(f"/proc/{owner.pid}/root{mount_point}")
        for hour in range(4):
            (disk / f"20200101T0{hour}0000Z.db").write_bytes(bytes(4 << 20))
        (disk / "manual.db").touch()
        yield disk


@pytest.mark.costly
@pytest.mark.parametrize(("is_shared", "quota_mib", "free_mib", "is_saved", "kept_hours"), [
    pytest.param(True, 8, 222, True, [2, 3], id="the member's 228 MiB"),
    pytest.param(True, 4096, 222, True, [0, 1, 2, 3], id="quota beyond the disk"),
    pytest.param(True, 4096, 199, True, [1, 2, 3], id="room to double"),
    pytest.param(True, 8, 71, True, [3], id="minimum"),
    pytest.param(True, 8, 60, False, [0, 1, 2, 3], id="deleting cannot help"),
    pytest.param(False, 8, 222, True, [0, 1, 2, 3], id="own volume"),
    pytest.param(False, 8, 0, True, [1, 2, 3], id="full own volume"),
])  # fmt: skip
def test_backup_service_deletes_only_what_makes_needed_room(
    tmp_path: Path, is_shared: bool, quota_mib: int, free_mib: int, is_saved: bool, kept_hours: list[int]
) -> None:
    with disk_with_snapshots(tmp_path, 340) as disk:
        cluster = Cluster(tmp_path / "members", flags=[f"--quota-backend-bytes={quota_mib << 20}"])
        if is_shared:
            owner_pid = disk.parts[2]
            cluster.members[0].program[:0] = [
                "nsenter",
                "-t",
                owner_pid,
                "-U",
                "-m",
                "--preserve-credentials",
            ]
        with cluster:
            with open(disk / "manual.db", "wb") as filler:
                os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(disk).free - (free_mib << 20))
            assert run_backup(cluster.endpoints, disk) == is_saved
        assert sorted(int(path.name[9:11]) for path in disk.glob("2020*")) == kept_hours
        assert len(list(disk.glob("*Z.db*"))) == len(kept_hours) + is_saved
        assert (disk / "manual.db").exists()


@pytest.mark.costly
def test_backup_service_makes_room_for_a_stopped_member_only_if_it_can(tmp_path: Path) -> None:
    endpoint = f"unix://{tmp_path}/stopped"
    with disk_with_snapshots(tmp_path, 206) as disk:  # a volume without a member
        assert not run_backup(endpoint, disk)
        assert len(list(disk.glob("*Z.db"))) == 4
    with disk_with_snapshots(tmp_path, 270) as disk:
        (disk / "segment.wal").write_bytes(bytes(64 << 20))
        (disk / "link").hardlink_to(disk / "20200101T000000Z.db")
        assert not run_backup(endpoint, disk)
        assert len(list(disk.glob("*Z.db"))) == 4
        (disk / "link").unlink()
        for path in list(disk.glob("2020*")):  # as after the clock was set back
            path.rename(disk / path.name.replace("2020", "2999"))
        assert not run_backup(endpoint, disk)
        assert [path.name for path in disk.glob("*Z.db")] == ["29990101T030000Z.db"]


@pytest.mark.costly
def test_backup_with_wrong_credentials_names_them_and_deletes_nothing(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server = authority.sign("server", hosts=[HOST])
    client = authority.sign("client")
    other_authority = Authority(tmp_path, "other")
    stranger = other_authority.sign("stranger")
    flags = [
        f"--cert-file={server.cert_file}", f"--key-file={server.key_file}",
        f"--trusted-ca-file={authority.file}", "--client-cert-auth",
    ]  # fmt: skip
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(client.cert_file, client.key_file)
    (tmp_path / "disk").mkdir()
    with (
        disk_with_snapshots(tmp_path / "disk", 270) as disk,
        Cluster(tmp_path / "members", flags=flags, tls=context) as cluster,
    ):
        (disk / "segment.wal").write_bytes(bytes(64 << 20))  # for a stopped member, three would be deleted
        for ca_file, cert_file, key_file in [
            (authority.file, client.cert_file, stranger.key_file),
            (authority.file, client.cert_file, str(tmp_path / "missing.key")),
            (authority.file, stranger.cert_file, stranger.key_file),
            (other_authority.file, client.cert_file, client.key_file),
        ]:
            variables = {
                "ETCDCTL_ENDPOINTS": f"https://{cluster.endpoints}", "ETCDCTL_COMMAND_TIMEOUT": "1s",
                "ETCDCTL_CACERT": ca_file, "ETCDCTL_CERT": cert_file, "ETCDCTL_KEY": key_file,
            }  # fmt: skip
            done = subprocess.run(
                [*TERCET, "backup", disk], env=environment() | variables, capture_output=True, text=True
            )
            assert done.returncode == 1
            assert f"ETCDCTL_KEY={key_file}" in done.stderr.splitlines()[-1]
            assert len(list(disk.glob("*Z.db"))) == 4


@pytest.mark.parametrize("name", FILES)
def test_readme_describes_every_file(name: str) -> None:
    assert f"[`{name}`]({name})" in (PACKAGING / "README.md").read_text()


def test_package_data_covers_every_resource() -> None:
    root = PACKAGING.parent
    declared = tomllib.loads((root / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]
    packaged = {
        path
        for package, patterns in declared.items()
        for pattern in patterns
        for path in root.joinpath(*package.split(".")[1:]).glob(pattern)
    }
    resources = {
        path
        for path in project_files()
        if path.relative_to(root).parts[0] in PACKAGES
        and path.suffix not in {".py", ".md"}
        and not path.is_relative_to(root / "reports" / "gallery")
    }
    assert resources and resources <= packaged


def test_every_dependency_is_pinned_to_an_allowed_version() -> None:
    lines = (PACKAGING.parent / "constraints.txt").read_text().splitlines()
    pins = [line for line in lines if not line.startswith("#")]
    assert [line for line in pins if not re.fullmatch(r"[\w.-]+==[\w.]+", line)] == []
    versions = {canonicalize_name(name): version for name, version in (line.split("==") for line in pins)}
    project = tomllib.loads((PACKAGING.parent / "pyproject.toml").read_text())["project"]
    for text in chain(project["dependencies"], *project["optional-dependencies"].values()):
        requirement = Requirement(text)
        if requirement.name != "tercet":
            version = versions.get(canonicalize_name(requirement.name))
            assert version and version in requirement.specifier, f"{text}: run `python -m tests.tools pins`"


def test_make_creates_the_environment_again_after_venv_failed(tmp_path: Path) -> None:
    """Without Debian's python3-venv, venv fails after it has created an interpreter that has no pip."""
    target, python = tmp_path / "bin" / "python", tmp_path / "python.sh"
    python.write_text('if [ "$1" = -m ]; then mkdir "$3/bin" && touch "$3/bin/python"; exit 1; fi')
    command = ["make", f"PYTHON=sh {python}", f"VENV={tmp_path}", str(target)]
    done = subprocess.run(
        command, cwd=PACKAGING.parent, capture_output=True, env={"PATH": os.environ["PATH"]}
    )
    assert done.returncode and target.parent.exists(), done.stderr
    assert not target.exists()


def run_without_testing_extra(
    *arguments: str, code: str = "from tercet.__main__ import main; main()"
) -> subprocess.CompletedProcess[str]:
    extra = ["edn_format", "hpack", "hypothesis", "pytest", "time_machine"]
    hide = f"import sys; sys.modules.update(dict.fromkeys({extra}))"
    program = f"{hide}; import tercet; tercet.connect; {code}"
    return subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True)


@pytest.mark.costly
@pytest.mark.parametrize("arguments", [("--version",), ("cluster", "--help")])
def test_server_and_client_load_without_the_testing_extra(arguments: tuple[str, ...]) -> None:
    done = run_without_testing_extra(*arguments)
    assert done.returncode == 0, done.stderr


@pytest.mark.costly
def test_help_works_without_the_testing_extra_and_simulate_names_it() -> None:
    done = run_without_testing_extra(code="help(tercet); tercet.simulate")
    assert "class Client" in done.stdout, done.stderr
    assert "install Tercet with the 'testing' extra" in done.stderr


@pytest.mark.costly
def test_command_that_needs_the_testing_extra_names_it() -> None:
    done = run_without_testing_extra("check", "--help")
    assert done.returncode == 2
    assert "install Tercet with the 'testing' extra" in done.stderr
