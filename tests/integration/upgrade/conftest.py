from __future__ import annotations

import fcntl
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
    """A release whose directory all tests and worker processes share, so that its modules are compiled only once."""
    release = request.param
    own = tmp_path_factory.getbasetemp()
    code = (own.parent if hasattr(request.config, "workerinput") else own) / f"release-{release.commit}"
    with code.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not code.exists():
            released.unpack_compiled(tmp_path_factory.mktemp(release.commit), release.commit).rename(code)
    return Old(release, code)
