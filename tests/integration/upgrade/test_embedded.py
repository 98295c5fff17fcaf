"""An embedded queue's directory passes between a release and the current code, without losing or repeating work."""

import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.integration.cluster.embedded.queues import WAIT_S, find_brokers, until
from tests.integration.cluster.processes import Process, Sandbox, eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE
from tq.util.queue_directory import QueueDirectory
from tq.version import VERSION

RELEASES = released.RELEASES[released.RELEASES.index(released.ELEVENTH) :]
ON_PREVIOUS_RELEASE = pytest.mark.parametrize("installed", [released.PREVIOUS], ids=["previous"], indirect=True)
SETTINGS = {"TQ_LEASES__LEASE_MS": "600000", "TQ_LEASES__SESSION_MS": "600000"}
"""With these leases, a task resumes in time only if the broker can prove that its worker has exited."""


class Site:
    """Runs ``embedded_host.py``. This process never opens the queue, because it would replace an older broker."""

    def __init__(self, sandbox: Sandbox, code: Path) -> None:
        self._sandbox, self._code, self._folder = sandbox, code, sandbox.folder
        self.directory = QueueDirectory(str(sandbox.folder / "queue"))
        self.old_version = next(code.glob("tq-*.dist-info")).stem.removeprefix("tq-")

    def start(self, name: str, version: str, concurrency: int = 4, environ: dict[str, str] | None = None) -> Process:
        """Start a host, and wait until it has submitted the order ``name``."""
        path = [HERE] if version == VERSION else [self._code, HERE]
        command = [sys.executable, "-m", "embedded_host", name, str(concurrency)]
        host = self._sandbox.process(name, command, path, environ)
        host.start()
        eventually("the host has submitted its order", (self._folder / f"{name}.id").exists, host, WAIT_S)
        return host

    def effects(self, order: str) -> list[str]:
        path = self._folder / f"{order}.effects"
        return path.read_text().splitlines() if path.exists() else []

    def finish(self, host: Process, *orders: str) -> None:
        """Let the orders complete, check that the host receives their results, and wait for it to exit."""
        for order in orders:
            (self._folder / f"{order}.go").touch()
        draft = self._folder / "draft"
        draft.write_text(" ".join(orders))
        draft.rename(self._folder / f"{host.name}.stop")
        assert host.wait(WAIT_S) == 0, host.tail()
        assert (self._folder / f"{host.name}.results").read_text().split() == list(orders)

    def kill_brokers(self) -> None:
        for broker in find_brokers(Path(self.directory.root)):
            try:
                broker.kill()
            except psutil.NoSuchProcess:
                continue

    def has_broker_of(self, version: str) -> bool:
        return self.directory.read_record().version == version


@pytest.fixture(scope="module", params=RELEASES, ids=lambda release: release.commit)
def installed(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A release that reports its own version, by which a process decides whether to replace the broker."""
    return released.install(tmp_path_factory.mktemp("installed"), request.param.commit)


@pytest.fixture
def site(sandbox: Sandbox, installed: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.delenv("TQ_BROKERS", raising=False)
    site = Site(sandbox, installed)
    yield site
    site.kill_brokers()


def test_killed_queue_resumes(site: Site) -> None:
    check_killed_queue(site, site.old_version, VERSION)


@pytest.mark.release
@ON_PREVIOUS_RELEASE
def test_killed_queue_resumes_after_a_downgrade(site: Site) -> None:
    site.finish(site.start("created", site.old_version), "created")  # A new queue could have a newer format.
    check_killed_queue(site, VERSION, site.old_version)


def check_killed_queue(site: Site, before: str, after: str) -> None:
    killed = site.start("a", before, environ=SETTINGS)
    until(lambda: len(site.effects("a")) == 2)
    killed.pause()  # It must neither restart the broker, nor let the broker exit cleanly.
    site.kill_brokers()
    killed.kill()

    site.finish(site.start("b", after), "a", "b")
    assert site.effects("a") == [f"charge {before}", f"pack {before}", f"pack {after}"]
    assert site.has_broker_of(after)
    assert site.directory.read_record().settings == SETTINGS


@pytest.mark.parametrize("installed", [released.FOURTEENTH], ids=["0.14.0"], indirect=True)
def test_running_broker_that_is_too_old_is_replaced(site: Site) -> None:
    site.start("a", site.old_version, concurrency=0)
    site.finish(site.start("b", VERSION), "a", "b")
    assert site.has_broker_of(VERSION)
    assert site.effects("a") == [f"charge {VERSION}", f"pack {VERSION}"]


@ON_PREVIOUS_RELEASE
def test_running_queue_is_upgraded_and_rolled_back(site: Site) -> None:
    old = site.old_version
    first = site.start("a", old, environ=SETTINGS)
    until(lambda: len(site.effects("a")) == 2)

    # The new release replaces the broker, and the old worker keeps its task.
    upgraded = site.start("b", VERSION, concurrency=0)
    assert site.has_broker_of(VERSION)
    until(lambda: len(site.effects("b")) == 2)
    site.finish(upgraded, "a")

    # After a rollback, the newer broker serves until it exits. An old process then starts its own.
    rolled_back = site.start("c", old, concurrency=0)
    assert site.has_broker_of(VERSION)
    site.kill_brokers()
    site.finish(rolled_back, "a", "b", "c")
    assert site.has_broker_of(old)
    site.finish(first)

    assert [site.effects(order) for order in "abc"] == [[f"charge {old}", f"pack {old}"]] * 3
    assert site.directory.read_record().settings == SETTINGS
    until(lambda: not find_brokers(Path(site.directory.root)))
