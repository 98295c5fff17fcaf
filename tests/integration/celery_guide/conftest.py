"""Fixtures that run one Celery app, and its workers, for each page of Celery's user guide.

``test_calling.py`` uses the app in ``calling.py``, and so on. An app's only input is the broker URL.

On tq, each process has a restricted API key with the role and the patterns that the Celery reference prescribes. A
test module whose own process needs more than ``app`` sets ``ROLE``.
"""

import importlib.util
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import attrs
import pytest
from celery import _state
from celery.app import builtins  # noqa: F401  # Registers Celery's finalizers.
from celery.backends.redis import RedisBackend

from tests.integration.cluster.processes import ROOT, SHORT_LEASES, Process, Sandbox, eventually, find_free_ports
from tests.support.programs import program
from tq import Client

IS_FULL_RUN = "TQ_CELERY_GUIDE" in os.environ
BACKENDS = ["tq", "redis"] if IS_FULL_RUN else ["tq"]
URL_VARIABLE = "GUIDE_URL"
COMMAND_ROLES = {
    "worker": "worker",
    "multi": "worker",
    "beat": "operator",
    "purge": "operator",
    "events": "worker,viewer",
}
OWN_NAMES = [
    *[f"{file.stem.removeprefix('test_')}*" for file in Path(__file__).parent.glob("test_*.py")],
    "all-of-beating",
    "broadcast_tasks",
    "cold",
    "custom",
    "extra",
    "feed_tasks",
    "foo",
    "idle",
    "images",
    "passing",
    "priority.high",
    "raw",
    "routed",
    "single",
    "thrown-away",
    "video",
    "w0@tq.dq*",
    "warm",
]
"""The queues and broadcasts of the apps."""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "short: also in `make test-slow`")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not IS_FULL_RUN:
        deselected = [item for item in items if Path(__file__).parent in item.path.parents and not is_short(item)]
        items[:] = [item for item in items if item not in set(deselected)]
        config.hook.pytest_deselected(items=deselected)


def is_short(item: pytest.Item) -> bool:
    return item.get_closest_marker("short") is not None


@attrs.frozen(eq=False)
class Backend:
    """The broker and result backend under test.

    Attributes:
        name: ``tq`` or ``redis``.
    """

    name: str
    url: str
    sandbox: Sandbox

    @property
    def is_tq(self) -> bool:
        return self.name == "tq"


@cache
def with_key(url: str, role: str) -> str:
    """Return a tq URL with a restricted API key of this role. Any other URL is returned unchanged."""
    if not url.startswith("tq://"):
        return url
    reference = (ROOT / "docs" / "integrations" / "celery.md").read_text(encoding="utf-8")
    patterns = [name for name in re.findall(r"--queue '([^']+)'", reference) if not name.startswith("shop")]
    with Client(address := url.removeprefix("tq://")) as admin:
        return f"tq://:{admin.create_key(role, role, queues=[*OWN_NAMES, *patterns]).key}@{address}"


@attrs.define(eq=False)
class GuideApp:
    """An app module running on one backend. The module's names are available as attributes."""

    program: ModuleType
    backend: Backend
    workers: list[Process] = attrs.field(factory=list)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.program, name)

    def run(self, *arguments: str, environ: Mapping[str, str] | None = None) -> Process:
        """Start ``celery -A PROGRAM ...`` and return the process."""
        name = f"{self.backend.name}-{len(self.backend.sandbox.processes)}-{arguments[0]}"
        argv = [sys.executable, "-m", "celery", "-A", self.program.__name__, *arguments]
        url = with_key(self.backend.url, COMMAND_ROLES.get(arguments[0], "app"))
        process = self.backend.sandbox.process(
            name, argv, [ROOT], {URL_VARIABLE: url, "C_FORCE_ROOT": "1", **(environ or {})}
        )
        process.start()
        return process

    def start_worker(self, *arguments: str, environ: Mapping[str, str] | None = None) -> Process:
        """Start a worker and wait until it is ready."""
        name = f"w{len(self.workers)}@{self.backend.name}"
        process = self.run("worker", "-l", "INFO", "-n", name, *arguments, environ=environ)
        self.workers.append(process)
        eventually("the process is ready", lambda: " ready." in process.log.read_text(), process)
        return process

    def wait_for_state(self, id: str) -> str | None:
        """Wait for the task to finish and return its state in tq. Returns None on Redis."""
        if not self.backend.is_tq:
            return None
        with self.client() as client:
            return client.wait(id, timeout=30).state

    def client(self) -> Client:
        return Client(self.backend.url.removeprefix("tq://"))

    def wait_for_log(self, text: str, process: Process | None = None, *, skip: int = 0) -> None:
        """Wait until the log of ``process`` (default: the first worker) contains ``text`` after ``skip`` characters."""
        source = process or self.workers[0]
        eventually(f"the log contains {text!r}", lambda: text in source.log.read_text()[skip:], source)

    def close(self) -> None:
        """Kill the workers, and close the app's connections."""
        for worker in self.workers:
            worker.kill_group()
        if isinstance(results := self.app.backend, RedisBackend):
            # Celery leaves these open, and reconnects to unsubscribe whenever a pending result is garbage collected.
            results.result_consumer.subscribed_to.clear()
            results.result_consumer.stop()
            results.client.connection_pool.disconnect()
        self.app.close()


@pytest.fixture(scope="package")
def sandbox() -> Iterator[Sandbox]:
    with Sandbox("tq-guide-") as sandbox:
        yield sandbox


@pytest.fixture(scope="package")
def urls(sandbox: Sandbox) -> Callable[[str], str]:
    """Return a function that gives a backend's URL and starts the backend on first use."""
    started: dict[str, str] = {}

    def url(name: str) -> str:
        if name not in started:
            started[name] = start_tq(sandbox) if name == "tq" else start_redis(sandbox)
        return started[name]

    return url


def start_tq(sandbox: Sandbox) -> str:
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    return f"tq://{broker.address}"


def start_redis(sandbox: Sandbox) -> str:
    (port,) = find_free_ports(1)
    options = f"--port {port} --bind 127.0.0.1 --dir {sandbox.folder} --save '' --appendonly no"
    server = sandbox.process("redis", [program("redis-server"), *options.replace("''", "").split(" ")])
    server.start()
    eventually("the process is ready", lambda: "Ready to accept" in server.tail(), server)
    return f"redis://127.0.0.1:{port}/0"


@pytest.fixture(scope="module", params=BACKENDS)
def backend(request: pytest.FixtureRequest, sandbox: Sandbox, urls: Callable[[str], str]) -> Backend:
    return Backend(request.param, urls(request.param), sandbox)


@pytest.fixture(scope="module")
def page(request: pytest.FixtureRequest, backend: Backend) -> Iterator[GuideApp]:
    """Load the test module's app and start a worker with the module's ``WORKER`` arguments, unless those are None."""
    file = Path(request.path)
    failed_before = request.session.testsfailed
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(URL_VARIABLE, with_key(backend.url, getattr(request.module, "ROLE", "app")))
        # Finalizers would add these tasks to later apps.
        patch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
        page = GuideApp(load(file.with_name(file.name.removeprefix("test_"))), backend)
        page.app.set_current()
        arguments = getattr(request.module, "WORKER", ("-c", "2"))
        if arguments is not None:
            page.start_worker(*arguments)
        yield page
        for worker in page.workers:
            if request.session.testsfailed > failed_before:
                print(worker.tail(80))
        page.close()


def load(file: Path) -> ModuleType:
    """Import a fresh copy of an app for each backend, under the same name so that task names match the workers'."""
    spec = importlib.util.spec_from_file_location(f"tests.integration.celery_guide.{file.stem}", file)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
