"""The Compose file turns ``cluster.bootstrap`` on only for the first start."""

import os
import subprocess
import sys
from pathlib import Path

import yaml

from tests.system.deploy.containers import ROOT
from tests.unit.cli.commands.config_files import init
from tq.config import load

HOSTS = ("broker1", "broker2", "broker3")
SERVICES = yaml.safe_load((ROOT / "deploy" / "compose.yaml").read_text())["services"]
KEYS = SERVICES["keys"]


def bootstrap(folder: Path, host: str) -> str:
    return load(folder / host / "broker.toml", {}).config.cluster.bootstrap


def test_bootstrap_is_enabled_until_the_cluster_is_ready(tmp_path: Path) -> None:
    def run(script: str) -> set[str]:
        environ = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        subprocess.run(["sh", "-ec", script.replace("/etc/tq", str(tmp_path))], env=environ, check=True, timeout=60)
        return {bootstrap(tmp_path, host) for host in HOSTS}

    (configure,) = SERVICES["config"]["command"]
    (edit,) = [line for line in KEYS["command"][0].partition("wait-ready")[2].splitlines() if "bootstrap" in line]
    assert [run(script) for script in (configure, configure, edit, configure)] == [{"true"}] * 2 + [{"false"}] * 2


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
    assert not [*tmp_path.glob("grown/*/first-install"), *tmp_path.glob("added/broker4/first-install")]
