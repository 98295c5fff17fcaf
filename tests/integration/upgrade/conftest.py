import fcntl
from collections.abc import Callable
from pathlib import Path

import attrs
import pytest

from tests.integration.cluster.conftest import sandbox
from tests.integration.upgrade import released
from tests.simulation.cluster.conftest import quiet

__all__ = ["old", "quiet", "sandbox"]

OLDER_RELEASES = [
    pytest.param(release.commit, marks=() if release is released.FOURTEENTH else pytest.mark.release)
    for release in released.RELEASES[: released.RELEASES.index(released.FIFTEENTH)]
]
"""The commits of the releases that cannot run alongside the current code. CI tests the newest one."""


@attrs.frozen
class Old:
    """A release and the directory that contains its code."""

    release: released.Release
    code: Path

    @property
    def workload_kind(self) -> str:
        """The argument that tells a workload whether this release's broker has workflows."""
        return "workflows" if self.release.has_workflows else "basic"


@pytest.fixture(scope="session")
def unpack_release(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Callable[[released.Release], Old]:
    """Unpacks a release into a directory that all tests and worker processes share, so that it is compiled once."""

    def unpack(release: released.Release) -> Old:
        own = tmp_path_factory.getbasetemp()
        code = (own.parent if hasattr(request.config, "workerinput") else own) / f"release-{release.commit}"
        with code.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not code.exists():
                released.install(tmp_path_factory.mktemp(release.commit), release.commit).rename(code)
        return Old(release, code)

    return unpack


@pytest.fixture(scope="session", params=released.RELEASES, ids=lambda release: release.commit)
def old(request: pytest.FixtureRequest, unpack_release: Callable[[released.Release], Old]) -> Old:
    return unpack_release(request.param)


@pytest.fixture(scope="session")
def previous(unpack_release: Callable[[released.Release], Old]) -> Old:
    return unpack_release(released.PREVIOUS)


@pytest.fixture(scope="session")
def tolerant_client(unpack_release: Callable[[released.Release], Old]) -> Old:
    """The last release whose client accepts the brokers of all earlier ones."""
    return unpack_release(released.FOURTEENTH)
