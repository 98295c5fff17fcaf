"""The Compose file and the systemd instructions turn ``cluster.bootstrap`` off after the first start."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
import yaml

from tests.system.deploy.containers import ROOT
from tests.system.deploy.machines import blocks
from tests.unit.cli.commands.config_files import init
from tq.config import load

HOSTS = ("broker1", "broker2", "broker3")
SERVICES = yaml.safe_load((ROOT / "deploy" / "compose.yaml").read_text())["services"]
KEYS = SERVICES["keys"]
INSTRUCTIONS = "".join(script for _words, script in blocks("Manual installation"))


def bootstrap(folder: Path, host: str) -> str:
    return load(folder / host / "broker.toml", {}).config.cluster.bootstrap


@pytest.mark.parametrize(
    ("script", "mounted", "hosts"),
    [(KEYS["command"][0], ".", HOSTS), (INSTRUCTIONS, "broker1", HOSTS[:1])],
    ids=["compose", "systemd"],
)
def test_bootstrap_is_disabled_once_cluster_is_ready(
    tmp_path: Path, script: str, mounted: str, hosts: tuple[str, ...]
) -> None:
    init(tmp_path, *HOSTS)
    assert {bootstrap(tmp_path, host) for host in HOSTS} == {"true"}
    (edit,) = [line for line in script.partition("tq cluster wait-ready")[2].splitlines() if "bootstrap" in line]
    subprocess.run(["sh", "-ec", edit.replace("/etc/tq", str(tmp_path / mounted))], check=True, timeout=60)
    assert {bootstrap(tmp_path, host) for host in hosts} == {"false"}


def test_only_the_service_that_runs_first_builds_the_image() -> None:
    assert [name for name, service in SERVICES.items() if "build" in service] == ["config"]


def test_compose_never_pulls_the_tq_image() -> None:
    assert {service.get("pull_policy") for service in SERVICES.values() if "TQ_IMAGE" in service["image"]} == {"never"}


def test_compose_may_write_the_configuration() -> None:
    assert "config:/etc/tq" in KEYS["volumes"]


def test_nodes_for_an_existing_cluster_never_bootstrap(tmp_path: Path) -> None:
    init(tmp_path / "grown", "--from=" + str(ROOT / "deploy" / "config" / "one.toml"), *HOSTS)
    assert {bootstrap(tmp_path / "grown", host) for host in HOSTS} == {"false"}
    init(tmp_path / "added", *HOSTS)
    init(tmp_path / "added", "--add", "broker4")
    assert bootstrap(tmp_path / "added", "broker4") == "false"
