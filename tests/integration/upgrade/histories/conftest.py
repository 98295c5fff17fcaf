"""Fixtures that open the recording which ``@archived`` selects, with only the current code."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Sandbox
from tests.integration.upgrade.histories.record import DIRECTORIES
from tests.integration.upgrade.histories.site import SETTINGS, WAIT_S, Site, resume_broker
from tq import Client
from tq.devserver.processes import Settings


@pytest.fixture
def settings() -> Settings:
    return SETTINGS


@pytest.fixture
def site(sandbox: Sandbox, archive: Path, settings: Settings) -> Site:
    """A running broker with the archived data directory. The test starts the workers."""
    program, _suspend = DIRECTORIES[archive.name.partition("-")[0]]
    site = Site(sandbox, program, settings=settings)
    resume_broker(site.broker, archive)
    return site


@pytest.fixture
def client(site: Site) -> Iterator[Client]:
    with Client(site.broker.address, timeout=WAIT_S) as client:
        yield client
