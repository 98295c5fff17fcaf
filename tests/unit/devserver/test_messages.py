"""The complete wording of the banner that ``tq dev`` prints at startup."""

from pathlib import Path

from syrupy.assertion import SnapshotAssertion

from tq.devserver.brokers import NodeAddresses
from tq.devserver.run import DevOptions, banner


def test_single_broker_banner(snapshot: SnapshotAssertion) -> None:
    broker = NodeAddresses("127.0.0.1:7379", "127.0.0.1:9091", web="127.0.0.1:8080")
    assert "\n".join(banner(DevOptions(), [broker], Path("/tmp/tq-dev-x"), {})) == snapshot


def test_cluster_banner(snapshot: SnapshotAssertion) -> None:
    nodes = [NodeAddresses(f"127.0.0.1:40{n}", f"127.0.0.1:41{n}", f"127.0.0.1:42{n}", f"n{n}") for n in (1, 2, 3)]
    options = DevOptions("mail.tasks:app", data=Path("data"), reload=False, nodes=3)
    assert "\n".join(banner(options, nodes, Path("/home/me/data"), {})) == snapshot
