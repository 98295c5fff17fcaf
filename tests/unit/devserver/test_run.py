"""The addresses, commands and banner of ``tq dev``. The integration tests cover its real processes."""

import socket
from contextlib import closing
from pathlib import Path

import pytest

from tq.devserver import brokers, run
from tq.devserver.brokers import NodeAddresses, choose_addresses
from tq.devserver.ports import HOST, PortReservations
from tq.devserver.run import DevOptions
from tq.errors import ConfigError

pytestmark = pytest.mark.usefixtures("substitute_free_ports")

PLACES = NodeAddresses("127.0.0.1:7379", "127.0.0.1:9091", web="127.0.0.1:8080")
THREE = [NodeAddresses(f"127.0.0.1:40{n}", f"127.0.0.1:41{n}", f"127.0.0.1:42{n}", f"n{n}") for n in (1, 2, 3)]


def test_ports_prefer_the_requested_port_unless_it_is_taken() -> None:
    with closing(PortReservations()) as ports:
        port = ports.choose()
    with socket.create_server((HOST, port)), closing(PortReservations()) as ports:
        assert ports.choose(port) != port
    with closing(PortReservations()) as ports:
        assert ports.choose(port) == port


def test_concurrent_instances_choose_different_ports() -> None:
    """Neither instance is listening yet."""
    with closing(PortReservations()) as first_ports, closing(PortReservations()) as second_ports:
        first, second = (choose_addresses(None, 3, {}, ports) for ports in (first_ports, second_ports))
        chosen = [address for node in (*first, *second) for address in (node.listen, node.metrics, node.peer, node.web)]
    assert len(set(chosen)) == len(chosen)


def test_released_port_is_immediately_reusable() -> None:
    """A broker can listen on a reserved port, and the port can be reserved again after it has had clients."""
    with closing(PortReservations()) as ports:
        port = ports.choose()
        with socket.create_server((HOST, port)) as listener, socket.create_connection((HOST, port)):
            listener.accept()[0].close()
    with closing(PortReservations()) as ports:
        assert ports.choose(port) == port


def test_explicit_addresses_are_kept() -> None:
    nodes = choose_addresses(
        "127.0.0.1:4000", 1, {brokers.METRICS_VARIABLE: "127.0.0.1:4001", brokers.WEB_VARIABLE: ""}, PortReservations()
    )
    assert nodes == [NodeAddresses("127.0.0.1:4000", "127.0.0.1:4001", web="")]


def test_cluster_nodes_get_distinct_addresses() -> None:
    with closing(PortReservations()) as ports:
        nodes = choose_addresses("127.0.0.1:4000, 127.0.0.1:4010,127.0.0.1:4020", 3, {}, ports)
    assert [node.name for node in nodes] == ["n1", "n2", "n3"]
    assert [node.listen for node in nodes] == ["127.0.0.1:4000", "127.0.0.1:4010", "127.0.0.1:4020"]
    assert len({address for node in nodes for address in (node.listen, node.metrics, node.peer, node.web)}) == 12
    with pytest.raises(ConfigError, match=r"--listen .*expected 3, got 1"):
        choose_addresses("127.0.0.1:4000", 3, {}, PortReservations())


def test_web_and_metrics_addresses_can_be_set_per_node() -> None:
    metrics, pages = (["127.0.0.1:51", "127.0.0.1:52", "127.0.0.1:53"], ["127.0.0.1:61", "", "127.0.0.1:63"])
    with closing(PortReservations()) as ports:
        nodes = choose_addresses(None, 3, {brokers.METRICS_VARIABLE: "x"}, ports, ",".join(metrics), ",".join(pages))
    assert [(node.metrics, node.web) for node in nodes] == list(zip(metrics, pages, strict=True))


def test_single_broker_command_and_environment() -> None:
    command = brokers.broker_command(PLACES, Path("/data"), "debug")
    assert command == ["broker", "--listen", "127.0.0.1:7379", "--data-dir", "/data", "--log-level", "debug"]
    environ = brokers.broker_environ({"HOME": "/home/me"}, PLACES)
    assert (environ[brokers.METRICS_VARIABLE], environ[brokers.WEB_VARIABLE]) == (PLACES.metrics, PLACES.web)
    assert environ[brokers.DISK_FREE_MIN_VARIABLE] == str(brokers.DISK_FREE_MIN_BYTES)
    assert environ["HOME"] == "/home/me"
    assert (
        brokers.broker_environ({brokers.DISK_FREE_MIN_VARIABLE: "7"}, PLACES)[brokers.DISK_FREE_MIN_VARIABLE] == "7"
    ), "what somebody says goes first"


def test_cluster_node_uses_a_config_file_and_ignores_node_variables() -> None:
    command = brokers.broker_command(THREE[1], Path("/data"), "info", is_cluster=True)
    assert command == ["broker", "--config", "/data/n2.toml", "--log-level", "info"]
    user_environ = {"TQ_NODE__ID": "n9", "TQ_NODE__METRICS_LISTEN": "x", "TQ_LEASES__LEASE_MS": "9"}
    environ = brokers.broker_environ(user_environ, THREE[1], is_cluster=True)
    assert "TQ_NODE__ID" not in environ
    assert (environ[brokers.METRICS_VARIABLE], environ["TQ_LEASES__LEASE_MS"]) == (THREE[1].metrics, "9")


def test_single_broker_does_not_wait_for_a_real_cluster() -> None:
    deployment = {"TQ_CLUSTER__JOIN": "true", "TQ_CLUSTER__BOOTSTRAP": "false"}
    assert brokers.broker_environ(deployment, PLACES) == brokers.broker_environ({}, PLACES)


def test_worker_command() -> None:
    assert run.worker_command(DevOptions("mail.tasks:app", concurrency=8, queues="mail,default"), [PLACES]) == [
        "worker",
        "mail.tasks:app",
        "--brokers",
        "127.0.0.1:7379",
        "--concurrency",
        "8",
        "--drain",
        "5",
        "--log-level",
        "info",
        "--queues",
        "mail,default",
        "--reload",
    ]
    assert "--queues" not in run.worker_command(DevOptions(), [PLACES])
    assert "--reload" not in run.worker_command(DevOptions(reload=False), [PLACES])


def banner(plan: DevOptions, nodes: NodeAddresses = PLACES, environ: dict[str, str] | None = None) -> list[str]:
    return run.banner(plan, [nodes], Path("/tmp/tq-dev-x"), environ or {})


@pytest.mark.parametrize(
    ("listen", "environ", "is_reported"),
    [
        ("127.0.0.1:7379", {}, False),
        ("127.0.0.1:7379", {"TQ_BROKERS": "127.0.0.1:7379"}, False),
        ("127.0.0.1:7379", {"TQ_BROKERS": "other:7379"}, True),
        ("127.0.0.1:4000", {}, True),
        ("127.0.0.1:4000", {"TQ_BROKERS": "127.0.0.1:4000"}, False),
    ],
)
def test_banner_exports_brokers_only_when_needed(listen: str, environ: dict[str, str], is_reported: bool) -> None:
    lines = banner(DevOptions(), NodeAddresses(listen, "127.0.0.1:9091"), environ)
    assert (f"  export TQ_BROKERS={listen}" in lines) == is_reported


def test_data_directory_is_temporary_unless_given(tmp_path: Path) -> None:
    with run._data_directory(None) as directory:
        assert directory.is_dir()
        (directory / "x").write_text("y")
    assert not directory.exists()
    with run._data_directory(tmp_path / "data") as directory:
        assert directory == tmp_path / "data"
    assert not directory.exists(), "the broker makes it"
