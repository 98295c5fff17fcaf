"""The complete wording of the errors of ``tq.testing``. Other tests check only exception classes and values."""

from collections.abc import Callable
from datetime import datetime

import pytest
from syrupy.assertion import SnapshotAssertion

from tq.errors import TqError
from tq.testing import cluster, memory_broker


def messages(*calls: Callable[[], object]) -> str:
    lines = []
    for call in calls:
        with pytest.raises(TqError) as caught:
            call()
        lines.append(f"{type(caught.value).__name__}: {caught.value.message}")
    return "\n".join(lines)


def test_usage_errors(snapshot: SnapshotAssertion) -> None:
    with memory_broker() as broker:
        text = messages(
            lambda: memory_broker(lease=0.5),
            lambda: memory_broker(start=datetime(2026, 1, 1)),
            lambda: memory_broker().client,
            broker.__enter__,
            lambda: broker.use("shop"),
            lambda: broker.worker("shop"),
            lambda: broker.worker("shop", name="n1"),
        )
    assert text == snapshot


def test_wait_errors(snapshot: SnapshotAssertion) -> None:
    with memory_broker() as broker:
        task = broker.client.submit("unserved")
        text = messages(lambda: broker.run_until_done(timeout=100), lambda: broker.client.wait(task.id))
    assert text == snapshot


def test_cluster_errors(snapshot: SnapshotAssertion) -> None:
    with cluster(3, check=False) as nodes:
        nodes.kill("n1")
        nodes.kill("n2")
        nodes.advance(10)
        text = messages(
            lambda: nodes.kill("n9"),
            lambda: nodes.kill("n1"),
            lambda: nodes.kill("leader"),
            lambda: nodes.restart("n3"),
            lambda: nodes.partition(["n1"], ["n1", "n2"]),
        )
    assert text == snapshot
