"""A generated configuration creates a cluster only after ``tq broker --new-cluster``, and only once."""

import shutil
import time
from pathlib import Path

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq.broker.run import _load_identity, open_disk, permit_new_cluster
from tq.config import Config, load
from tq.errors import ConfigError

SINGLE_NODES = [[], ["--host=127.0.0.1"], ["--host=broker1"]]
CLUSTERS = [["--nodes=3"], ["--host=a", "--host=b", "--host=c"]]


def generate(directory: Path, options: list[str]) -> Config:
    assert run(FakeClient(), "config", "init", str(directory), *options, now=time.time).exit_code == 0
    return load(min(directory.rglob("*.toml")), {}, {"node.data_dir": str(directory / "disk")}).config


def find_obstacle(config: Config) -> str:
    """Start the node's identity, and return why it does not create a cluster."""
    disk = open_disk(config.node.data_dir)
    try:
        return _load_identity(config, disk).bootstrap_obstacle or ""
    except ConfigError as error:
        return error.message
    finally:
        disk.unlock()


@pytest.mark.parametrize("options", SINGLE_NODES + CLUSTERS, ids=" ".join)
def test_permission_is_lost_with_the_disk(tmp_path: Path, options: list[str]) -> None:
    config = generate(tmp_path, options)
    assert "--new-cluster" in find_obstacle(config)
    for _ in range(2):  # The first start may be interrupted.
        permit_new_cluster(config)
    assert [find_obstacle(config) for _start in range(2)] == ["", ""]
    shutil.rmtree(config.node.data_dir)
    assert "--new-cluster" in find_obstacle(config)


def test_option_is_rejected_once_the_cluster_exists(tmp_path: Path) -> None:
    config = generate(tmp_path, [])
    permit_new_cluster(config)
    assert not find_obstacle(config)
    result = run(FakeClient(), "broker", f"--config={tmp_path}/n1.toml", f"--data-dir={tmp_path}/disk", "--new-cluster")
    assert (result.exit_code != 0, "Remove `--new-cluster`" in " ".join(result.stderr.split())) == (True, True)
    assert not (tmp_path / "disk" / "new-cluster").exists()
