from __future__ import annotations

from pathlib import Path

import attrs
import pytest

from tests.integration.cluster.conftest import sandbox
from tests.integration.upgrade import released
from tests.simulation.cluster.conftest import quiet

__all__ = ["old", "quiet", "sandbox"]


@attrs.frozen
class Old:
    """A release and the directory that contains its code."""

    release: released.Release
    code: Path


@pytest.fixture(scope="session", params=released.RELEASES, ids=lambda release: release.commit)
def old(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Old:
    release = request.param
    return Old(release, released.unpack(tmp_path_factory.mktemp(release.commit), release.commit))
