"""What tq dev starts, where, and what it says. How it starts and ends is tried with real
processes: tests/integration/cluster/test_dev.py."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from tq.devserver import brokers, run
from tq.devserver.brokers import NodeAddresses, PortReservations, choose_addresses
from tq.devserver.run import DevOptions
from tq.errors import ConfigError

PLACES = NodeAddresses("127.0.0.1:7379", "127.0.0.1:9091", web="127.0.0.1:8080")
THREE = [NodeAddresses(f"127.0.0.1:40{n}", f"127.0.0.1:41{n}", f"127.0.0.1:42{n}", f"n{n}") for n in (1, 2, 3)]


def test_a_port_that_is_free_is_taken_and_another_one_if_it_is_not() -> None:
    with socket.create_server((brokers.HOST, 0)) as taken:
        port = taken.getsockname()[1]
        with PortReservations() as ports:
            assert ports.choose(port) != port
    with PortReservations() as ports:
        assert ports.choose(port) == port


def test_two_that_start_at_the_same_time_choose_other_ports() -> None:
    """Neither listens yet."""
    with PortReservations() as mine, PortReservations() as theirs:
        first, second = (choose_addresses(None, 3, {}, ports) for ports in (mine, theirs))
        chosen = [
            address for place in (*first, *second) for address in (place.listen, place.metrics, place.peer, place.web)
        ]
    assert len(set(chosen)) == len(chosen)


def test_a_port_is_free_again_at_once() -> None:
    """Also for a broker that listens there, and after one that had clients."""
    with PortReservations() as ports:
        port = ports.choose()
        with socket.create_server((brokers.HOST, port)) as listener, socket.create_connection((brokers.HOST, port)):
            listener.accept()[0].close()
    with PortReservations() as ports:
        assert ports.choose(port) == port


def test_addresses_that_were_asked_for_are_kept() -> None:
    places = choose_addresses(
        "127.0.0.1:4000", 1, {brokers.METRICS_VARIABLE: "127.0.0.1:4001", brokers.WEB_VARIABLE: ""}, PortReservations()
    )
    assert places == [NodeAddresses("127.0.0.1:4000", "127.0.0.1:4001", web="")]


def test_each_node_of_a_cluster_has_addresses_of_its_own() -> None:
    with PortReservations() as ports:
        places = choose_addresses("127.0.0.1:4000, 127.0.0.1:4010,127.0.0.1:4020", 3, {}, ports)
    assert [place.name for place in places] == ["n1", "n2", "n3"]
    assert [place.listen for place in places] == ["127.0.0.1:4000", "127.0.0.1:4010", "127.0.0.1:4020"]
    assert len({address for place in places for address in (place.listen, place.metrics, place.peer, place.web)}) == 12
    with pytest.raises(ConfigError, match=r"--listen .*expected 3, got 1"):
        choose_addresses("127.0.0.1:4000", 3, {}, PortReservations())


def test_pages_and_metrics_of_each_node_can_be_chosen() -> None:
    metrics, pages = (["127.0.0.1:51", "127.0.0.1:52", "127.0.0.1:53"], ["127.0.0.1:61", "", "127.0.0.1:63"])
    with PortReservations() as ports:
        places = choose_addresses(None, 3, {brokers.METRICS_VARIABLE: "x"}, ports, ",".join(metrics), ",".join(pages))
    assert [(place.metrics, place.web) for place in places] == list(zip(metrics, pages, strict=True))


def test_the_broker() -> None:
    command = brokers.broker_command(PLACES, Path("/data"), "debug")
    assert command == ["broker", "--listen", "127.0.0.1:7379", "--data-dir", "/data", "--log-level", "debug"]
    environ = brokers.broker_environ({"HOME": "/home/me"}, PLACES)
    assert (environ[brokers.METRICS_VARIABLE], environ[brokers.WEB_VARIABLE]) == (PLACES.metrics, PLACES.web)
    assert environ[brokers.DISK_FREE_MIN_VARIABLE] == str(brokers.DISK_FREE_MIN_BYTES)
    assert environ["HOME"] == "/home/me"
    assert (
        brokers.broker_environ({brokers.DISK_FREE_MIN_VARIABLE: "7"}, PLACES)[brokers.DISK_FREE_MIN_VARIABLE] == "7"
    ), "what somebody says goes first"


def test_a_node_of_a_cluster_has_its_file_and_no_variables_that_are_meant_for_one_broker() -> None:
    command = brokers.broker_command(THREE[1], Path("/data"), "info", is_cluster=True)
    assert command == ["broker", "--config", "/data/n2.toml", "--log-level", "info"]
    given = {"TQ_NODE__ID": "n9", "TQ_NODE__METRICS_LISTEN": "x", "TQ_LEASES__LEASE_MS": "9"}
    environ = brokers.broker_environ(given, THREE[1], is_cluster=True)
    assert "TQ_NODE__ID" not in environ
    assert (environ[brokers.METRICS_VARIABLE], environ["TQ_LEASES__LEASE_MS"]) == (THREE[1].metrics, "9")


def test_the_worker() -> None:
    assert run.worker_command(DevOptions("mail.tasks:app", concurrency=8, queues="mail,default"), [PLACES]) == [
        "worker", "mail.tasks:app", "--brokers", "127.0.0.1:7379", "--concurrency", "8", "--drain", "5",
        "--log-level", "info", "--queues", "mail,default", "--reload",
    ]  # fmt: skip
    assert "--queues" not in run.worker_command(DevOptions(), [PLACES])
    assert "--reload" not in run.worker_command(DevOptions(reload=False), [PLACES])


def banner(plan: DevOptions, places: NodeAddresses = PLACES, environ: dict[str, str] | None = None) -> list[str]:
    return run.banner(plan, [places], Path("/tmp/tq-dev-x"), environ or {})


@pytest.mark.parametrize(
    ("listen", "environ", "is_told"),
    [
        ("127.0.0.1:7379", {}, False),
        ("127.0.0.1:7379", {"TQ_BROKERS": "127.0.0.1:7379"}, False),
        ("127.0.0.1:7379", {"TQ_BROKERS": "other:7379"}, True),
        ("127.0.0.1:4000", {}, True),
        ("127.0.0.1:4000", {"TQ_BROKERS": "127.0.0.1:4000"}, False),
    ],
)
def test_it_says_where_the_broker_is_to_who_would_not_find_it(
    listen: str, environ: dict[str, str], is_told: bool
) -> None:
    lines = banner(DevOptions(), NodeAddresses(listen, "127.0.0.1:9091"), environ)
    assert (f"  export TQ_BROKERS={listen}" in lines) == is_told


def test_a_folder_is_temporary_or_kept(tmp_path: Path) -> None:
    with run._data_directory(None) as folder:
        assert folder.is_dir()
        (folder / "x").write_text("y")
    assert not folder.exists()
    with run._data_directory(tmp_path / "data") as folder:
        assert folder == tmp_path / "data"
    assert not folder.exists(), "the broker makes it"
