"""Fixtures for tests with real processes.

A sandbox ends its processes after the test or module, and prints their logs if a test failed.
"""

import os
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Broker
from tq import Client
from tq.devserver.processes import ProcessFailed, Sandbox


@pytest.fixture
def sandbox(request: pytest.FixtureRequest) -> Iterator[Sandbox]:
    with Sandbox("tq-test-") as sandbox:
        failed_before = request.session.testsfailed
        yield sandbox
        _show_logs(request, sandbox, failed_before)
        _save_coverage(sandbox)


@pytest.fixture(scope="module")
def shared_sandbox(request: pytest.FixtureRequest) -> Iterator[Sandbox]:
    with Sandbox("tq-test-") as sandbox:
        failed_before = request.session.testsfailed
        yield sandbox
        _show_logs(request, sandbox, failed_before)
        _save_coverage(sandbox)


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


def _save_coverage(sandbox: Sandbox) -> None:
    """In ``make coverage``, let the processes exit before the sandbox kills them, which would discard their data."""
    if "COVERAGE_RUN" in os.environ:
        for process in reversed(sandbox.processes):
            if process.alive:
                with suppress(ProcessFailed):  # Some tests leave a process that is stuck.
                    process.stop(timeout=5)


def _show_logs(request: pytest.FixtureRequest, sandbox: Sandbox, failed_before: int) -> None:
    if request.session.testsfailed > failed_before:
        for process in sandbox.processes:
            print(process.tail())
