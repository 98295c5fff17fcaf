"""Tests that brokers and clients accept the files that ``tq config init --host`` writes."""

import shutil
from pathlib import Path

import pytest

from tests.unit.cli.commands.config_files import init
from tests.unit.cli.fake import FakeClient, run
from tq.config import load

pytestmark = pytest.mark.usefixtures("substitute_free_ports")

HOSTS = ["broker1", "broker2", "broker3"]
EXAMPLE = Path(__file__).parents[4] / "deploy" / "config" / "three.toml"


@pytest.mark.parametrize("hosts", [["10.0.0.1"], HOSTS], ids=len)
def test_every_generated_directory_is_valid(tmp_path: Path, hosts: list[str]) -> None:
    assert init(tmp_path, *hosts)[0] == 0
    for host in hosts:
        result = run(FakeClient(), "config", "check", "--config", str(tmp_path / host / "broker.toml"))
        assert (result.exit_code, result.stderr) == (0, "")


def test_world_readable_private_key_is_reported(tmp_path: Path) -> None:
    init(tmp_path, "10.0.0.1")
    key = tmp_path / "10.0.0.1" / "node.key"
    key.chmod(0o644)
    result = run(FakeClient(), "config", "check", "--config", str(key.with_name("broker.toml")))
    assert result.exit_code == 0
    assert "tls.key_file" in result.stderr
    assert "chmod 600" in result.stderr


def test_loopback_cluster_works_without_edits(tmp_path: Path) -> None:
    """It uses TLS and API keys, like a production cluster."""
    ports = ("21379", "21389", "21399")
    code, stderr = init(tmp_path, *(f"127.0.0.1:{port}" for port in ports))
    assert code == 0
    assert "tqs://127.0.0.1:21379,tqs://127.0.0.1:21389" in "".join(stderr.split())
    taken = set()
    for port in ports:
        file = tmp_path / f"127.0.0.1-{port}" / "broker.toml"
        result = run(FakeClient(), "config", "check", "--config", str(file))
        assert (result.exit_code, result.stderr) == (0, "")
        config = load(file, {}).config
        assert (config.tls.clients, config.auth.required) == ("true", "true")
        assert config.node.data_dir == str(file.with_name("data"))
        node = config.node
        taken |= {node.listen, node.peer_listen, node.metrics_listen, config.http.listen}
    assert len(taken) == 12


def test_nodes_share_secrets_but_not_private_keys(tmp_path: Path) -> None:
    init(tmp_path, *HOSTS)
    for name, count in {"secret": 1, "admin.key": 1, "ca.pem": 1, "node.key": 3, "node.pem": 3}.items():
        assert len({(tmp_path / host / name).read_bytes() for host in HOSTS}) == count, name
    private = {
        path.relative_to(tmp_path).as_posix() for path in tmp_path.rglob("*") if path.stat().st_mode & 0o777 == 0o600
    }
    assert private == {"ca.key", *(f"{host}/{name}" for host in HOSTS for name in ("secret", "admin.key", "node.key"))}


def test_three_node_example_matches_the_generated_file(tmp_path: Path) -> None:
    init(tmp_path, *HOSTS)
    assert (tmp_path / "broker1" / "broker.toml").read_text() == EXAMPLE.read_text()


def test_single_node_example_is_valid() -> None:
    result = run(FakeClient(), "config", "check", "--config", str(EXAMPLE.with_name("one.toml")))
    assert (result.exit_code, result.stderr) == (0, "")


def test_existing_files_are_not_overwritten(tmp_path: Path) -> None:
    init(tmp_path, *HOSTS)
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    code, error = init(tmp_path, "broker3")
    assert code == 2
    assert "nothing was written" in error
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before


def test_add_configures_new_nodes_of_an_existing_cluster(tmp_path: Path) -> None:
    """The new nodes share the cluster's secrets and list all peers. Existing files do not change."""
    init(tmp_path, *HOSTS)
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    code, stderr = init(tmp_path, "broker4", "broker5", "--add")
    assert code == 0
    assert stderr.endswith("`tq cluster add broker4 broker5`\n")
    assert {path: path.read_bytes() for path in before} == before
    for name in ("secret", "admin.key", "ca.pem"):
        assert (tmp_path / "broker4" / name).read_bytes() == (tmp_path / "broker1" / name).read_bytes()
    file = tmp_path / "broker5" / "broker.toml"
    result = run(FakeClient(), "config", "check", "--config", str(file))
    assert (result.exit_code, result.stderr) == (0, "")
    config = load(file, {}).config
    assert [peer.id for peer in config.cluster.peers] == [*HOSTS, "broker4", "broker5"]
    shutil.rmtree(tmp_path / "broker1")  # that node was removed
    assert init(tmp_path, "broker6:7000", "--add")[0] == 0
    peers = load(tmp_path / "broker6-7000" / "broker.toml", {}).config.cluster.peers
    assert [(peer.id, peer.client) for peer in peers[-2:]] == [
        ("broker5", "broker5:7379"),
        ("broker6-7000", "broker6:7000"),
    ]
    assert "broker1" not in {peer.id for peer in peers}


@pytest.mark.parametrize(
    ("first", "hosts", "expected"),
    [
        ([], ["broker4"], "no node directories"),
        (["broker1"], ["broker2"], "1, 3, 5 or 7"),
        (HOSTS, ["broker4", "broker4"], "listed twice"),
        (HOSTS, ["broker3"], "broker3 already exists"),
        (HOSTS, [], "--host"),
    ],
)
def test_invalid_additions_write_nothing(tmp_path: Path, first: list[str], hosts: list[str], expected: str) -> None:
    if first:
        init(tmp_path, *first)
    before = sorted(tmp_path.rglob("*"))
    code, error = init(tmp_path, *hosts, "--add")
    assert code == 2
    assert expected in " ".join(error.split())
    assert sorted(tmp_path.rglob("*")) == before


def test_adding_to_a_single_node_asks_to_update_its_peers(tmp_path: Path) -> None:
    init(tmp_path, "broker1")
    code, stderr = init(tmp_path, "broker2", "broker3", "--add")
    assert code == 0
    assert "broker1 needs the same cluster.peers" in stderr


@pytest.mark.parametrize(("options", "is_reported"), [([], False), (["--name=shop"], False), (["--name=tq"], True)])
def test_add_reports_a_name_that_it_cannot_use(tmp_path: Path, options: list[str], is_reported: bool) -> None:
    init(tmp_path, "broker1", "--name=shop")
    code, stderr = init(tmp_path, "broker2", "broker3", "--add", *options)
    assert (code, "--name" in stderr) == (0, is_reported)
    assert load(tmp_path / "broker2" / "broker.toml", {}).config.cluster.name == "shop"


def test_add_rejects_the_key_of_another_ca(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    init(old, *HOSTS)
    init(new, *HOSTS)
    shutil.copy(new / "ca.pem", old)
    code, error = init(old, "broker4", "--add")
    assert (code, "ca.key" in error) == (2, True)
    assert not (old / "broker4").exists()


def test_add_requires_the_ca_key(tmp_path: Path) -> None:
    init(tmp_path, *HOSTS)
    (tmp_path / "ca.key").unlink()
    code, error = init(tmp_path, "broker4", "--add")
    assert code == 2
    assert "ca.key: No such file" in error
    assert not (tmp_path / "broker4").exists()


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (["a", "b"], "1, 3, 5 or 7"),
        (["a", "b", "a"], "different"),
        (["broker1:65533"], "from 1 to 65532"),
        (["a:1", "a:1", "b"], "different"),
        (["../etc"], "host name or an IP address"),
        ([".."], "host name or an IP address"),
        (["."], "host name or an IP address"),
    ],
)
def test_invalid_hosts_are_rejected(tmp_path: Path, hosts: list[str], expected: str) -> None:
    code, error = init(tmp_path, *hosts)
    assert code == 2
    assert expected in " ".join(error.split())
    assert list(tmp_path.iterdir()) == []


def test_nodes_and_host_options_conflict(tmp_path: Path) -> None:
    result = run(FakeClient(), "config", "init", str(tmp_path), "--nodes=3", "--host=broker1")
    assert result.exit_code == 2
    assert "--nodes" in result.stderr


# ---- expanding a single node ---------------------------------------------------------------------------


def write_single_node(folder: Path, more: str = "") -> Path:
    file = folder / "old" / "broker.toml"
    file.parent.mkdir()
    file.write_text(
        f'[node]\nid = "n1"\nlisten = "127.0.0.1:7400"\n[leases]\ncrashes_max = 5\n[log]\nlevel = "error"\n{more}'
    )
    return file


def test_single_node_becomes_the_first_of_three(tmp_path: Path) -> None:
    old = write_single_node(tmp_path)
    code, stderr = init(tmp_path / "new", f"--from={old}", *HOSTS)
    assert code == 0, stderr
    assert f"n1 keeps its data in {old.parent}/tq-data" in " ".join(stderr.split())
    first, *others = (load(tmp_path / "new" / host / "broker.toml", {}).config for host in HOSTS)
    assert (first.node.id, first.node.listen, first.log.level) == ("n1", "0.0.0.0:7400", "error")
    assert (first.node.data_dir, first.cluster.peers[0].client) == (f"{old.parent}/tq-data", "broker1:7400")
    assert (first.tls.clients, first.auth.required) == ("both", "elsewhere")
    for config in others:
        assert config.cluster.peers == first.cluster.peers
        assert (config.accepts_client_tls, config.requires_api_keys, config.leases.crashes_max) == (True, True, 5)
    for host in HOSTS:
        result = run(FakeClient(), "config", "check", "--config", str(tmp_path / "new" / host / "broker.toml"))
        assert (result.exit_code, result.stderr) == (0, "")


@pytest.mark.parametrize(
    ("more", "hosts", "expected"),
    [
        ("", ["broker1:7000", "b", "c"], "must use port 7400"),
        ("", [], "--host"),
        ("", ["a", "b", "c", "--add"], "--add"),
        ('[tls]\nca_file = "a"\ncert_file = "b"\nkey_file = "c"', HOSTS, "--add"),
        (
            '[auth]\nrequired = false\n[cluster]\npeers = [{id = "n1", peer = "127.0.0.1:1", client = "a:2"}]',
            HOSTS,
            "auth.required",
        ),
    ],
)
def test_unsuitable_single_node_is_rejected(tmp_path: Path, more: str, hosts: list[str], expected: str) -> None:
    code, error = init(tmp_path / "new", f"--from={write_single_node(tmp_path, more)}", *hosts)
    assert code == 2
    assert expected in " ".join(error.split())
    assert not (tmp_path / "new").exists()
