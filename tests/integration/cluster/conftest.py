"""Fixtures for tests with real processes.

A sandbox ends its processes after the test or module, and prints their logs if a test failed.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Broker
from tq import Client
from tq.bench.processes import Sandbox


@pytest.fixture
def sandbox(request: pytest.FixtureRequest) -> Iterator[Sandbox]:
    with Sandbox("tq-test-") as sandbox:
        failed_before = request.session.testsfailed
        yield sandbox
        _show_logs(request, sandbox, failed_before)


@pytest.fixture(scope="module")
def shared_sandbox(request: pytest.FixtureRequest) -> Iterator[Sandbox]:
    with Sandbox("tq-test-") as sandbox:
        failed_before = request.session.testsfailed
        yield sandbox
        _show_logs(request, sandbox, failed_before)


@pytest.fixture(scope="module")
def shared_broker(shared_sandbox: Sandbox) -> Broker:
    """A broker that a module's tests share. Each test must use its own queue and leave the broker running."""
    broker = shared_sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    return broker


@pytest.fixture
def client(shared_broker: Broker) -> Iterator[Client]:
    with Client(shared_broker.address) as client:
        yield client


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> str:
    """A queue name that is unique to the test."""
    return request.node.name[:100]


def _show_logs(request: pytest.FixtureRequest, sandbox: Sandbox, failed_before: int) -> None:
    if request.session.testsfailed > failed_before:
        for process in sandbox.processes:
            print(process.tail())
