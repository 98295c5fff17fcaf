"""A differential test: every way in which a task can end must look the same on tq as on Redis.

``expect_on_tq`` has the only permitted differences, which the Celery reference lists too.
"""

import itertools
import threading
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import attrs
import pytest
from celery import _state, chain, chord

from tests.integration.celery_guide.conftest import IS_FULL_RUN, URL_VARIABLE, Backend, GuideApp, load, with_key
from tests.integration.cluster.processes import ROOT, TQ_COMMAND, Process, Sandbox, eventually

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning"),  # Celery never closes its Redis clients.
]
TIMEOUT_S = 60


@attrs.frozen
class Ending:
    """What the task does, how it is sent and revoked, and the state in tq that its first run must reach."""

    name: str
    tq_state: str
    actions: tuple[str, ...] = ()
    options: dict[str, Any] = attrs.field(factory=dict, eq=False)
    revoke: str | None = None


ENDINGS = [
    Ending("success", "completed"),
    Ending("failure", "dead", ("raise",)),
    Ending("retry", "completed", ("retry",)),
    Ending("retry-then-failure", "completed", ("retry", "raise")),
    Ending("expiry", "expired", options={"expires": 0.01}),
    Ending("revoked-queued", "cancelled", revoke="queued"),
    Ending("revoked-running", "completed", ("wait",), revoke="running"),
    Ending("revoked-then-failure", "cancelled", ("wait", "raise"), revoke="running"),
    Ending("revoked-then-retry", "completed", ("wait", "retry"), revoke="running"),
    Ending("terminated", "cancelled", ("wait",), revoke="terminate"),
    Ending("soft-limit", "dead", ("wait",), {"soft_time_limit": 1}),
    Ending("hard-limit", "dead", ("wait",), {"time_limit": 1}),
    Ending("killed", "dead", ("kill",)),
]


@attrs.frozen
class Case:
    ending: Ending
    shape: str

    def __str__(self) -> str:
        return f"{self.ending.name}-{self.shape}"


SHAPES = ("single", "chain", "chord") if IS_FULL_RUN else ("chord",)
CASES = [Case(*pair) for pair in itertools.product(ENDINGS, SHAPES)]


@attrs.frozen
class Setup:
    broker: str
    worker: str
    backend: str

    def __str__(self) -> str:
        return f"{self.broker}-broker-{self.worker}-worker-{self.backend}-backend"


SETUPS = [
    pytest.param(Setup("tq", "celery", "tq"), marks=pytest.mark.short),
    pytest.param(Setup("tq", "tq", "redis"), marks=pytest.mark.short),
    Setup("tq", "celery", "redis"),
    pytest.param(Setup("tq", "tq", "tq"), marks=pytest.mark.short),
]


@attrs.frozen
class Observation:
    """The outcomes of the task and of its whole canvas, its sorted journal and events, and its state in tq."""

    task: str
    canvas: str
    journal: list[str]
    events: list[str]
    tq_state: str | None


class Run:
    """Runs all cases on one worker with a single process."""

    worker: Process

    def __init__(self, page: GuideApp, setup: Setup, environ: dict[str, str]) -> None:
        self.page, self.setup, self.environ = page, setup, environ
        self.queue = page.app.conf.task_default_queue
        self.ids = {case: str(uuid.uuid4()) for case in CASES}
        self.canvas_ids: dict[Case, str] = {}
        self.events: dict[str | None, list[str]] = defaultdict(list)

    def observe(self) -> dict[Case, Observation]:
        queued = [case for case in CASES if case.ending.name in ("expiry", "revoked-queued")]
        for case in queued:
            self.send(case)
        with self.capturing_events():
            self.start_worker([self.ids[case] for case in queued if case.ending.revoke])
            for case in queued:
                self.wait_for_entry(case, "final signal")
            for case in CASES:
                if case not in queued:
                    self.run_case(case)
            self.settle()
        return {case: self.describe(case) for case in CASES}

    def send(self, case: Case) -> None:
        page, name = self.page, str(case)
        canvas = page.subject.si(name, case.ending.actions).set(task_id=self.ids[case], **case.ending.options)
        canvas.link(page.note.si(name, "callback"))
        canvas.link_error(page.errback.s(name, "errback"))
        last = page.note.si(name, "last task").on_error(page.errback.s(name, "last task's errback"))
        if case.shape == "chain":
            canvas = chain(canvas, last)
        elif case.shape == "chord":
            canvas = chord([page.note.si(name, "sibling"), canvas], last)
        self.canvas_ids[case] = canvas.delay().id

    def start_worker(self, revoked_ids: list[str]) -> None:
        page, control = self.page, self.page.app.control
        if self.setup.worker == "tq":
            control.revoke(revoked_ids)
            argv = [*TQ_COMMAND, "worker", "--celery", f"{page.program.__name__}:app", "--concurrency", "1"]
            self.worker = page.backend.sandbox.process(str(self.setup), argv, [ROOT], self.environ)
            page.workers.append(self.worker)
            self.worker.start()
            self.wait_for_commands()
            return
        # On Redis, only a running worker learns of a revocation.
        arguments = "-c", "1", "-Q", "idle", "--without-mingle", "--without-gossip"
        self.worker = page.start_worker(*arguments, environ=self.environ)
        self.wait_for_commands()
        control.revoke(revoked_ids)
        control.add_consumer(self.queue)

    def run_case(self, case: Case) -> None:
        self.send(case)
        if case.ending.revoke:
            self.wait_for_entry(case, "started")
            self.page.app.control.revoke(self.ids[case], terminate=case.ending.revoke == "terminate")
            self.wait_for_commands()
        if case.ending.revoke == "running":
            (self.page.FOLDER / f"{case}.continue").touch()
        self.wait_for_entry(case, "final signal")

    def settle(self) -> None:
        """Wait for the callbacks and events that are still on their way, by sending tasks after them."""
        for _ in range(3):
            result = self.page.note.delay("barrier", "")
            result.get(timeout=TIMEOUT_S)
        if self.setup.worker == "celery":
            eventually("the events arrive", lambda: "task-succeeded" in self.events[result.id], self.worker)

    def wait_for_commands(self) -> None:
        eventually("a ping is answered", lambda: bool(self.page.app.control.ping(limit=1)), self.worker, TIMEOUT_S)

    def wait_for_entry(self, case: Case, text: str) -> None:
        eventually(f"{case} records {text!r}", lambda: text in str(self.read_journal(case)), self.worker, TIMEOUT_S)

    def read_journal(self, case: Case) -> list[str]:
        file = self.page.FOLDER / f"{case}.journal"
        return sorted(file.read_text().splitlines()) if file.exists() else []

    @contextmanager
    def capturing_events(self) -> Iterator[None]:
        app, is_ready = self.page.app, threading.Event()
        with app.connection_for_read() as connection:
            handlers = {"*": lambda event: self.events[event.get("uuid")].append(event["type"])}
            receiver = app.events.Receiver(connection, handlers=handlers)
            receiver.on_consume_ready = lambda *_args, **_kwargs: is_ready.set()
            thread = threading.Thread(target=receiver.capture, daemon=True)
            thread.start()
            assert is_ready.wait(TIMEOUT_S)
            try:
                yield
            finally:
                receiver.should_stop = True
                thread.join(TIMEOUT_S)

    def describe(self, case: Case) -> Observation:
        id = self.ids[case]
        results = map(self.page.app.AsyncResult, (id, self.canvas_ids[case]))
        outcomes = [f"{result.state} {type(result.result).__name__}" for result in results]
        if case.ending.name == "revoked-then-retry" and self.setup.backend == "redis":
            # With either broker, the first run may store RETRY in Redis after its retry was discarded.
            outcomes = [text.replace("RETRY NoneType", "REVOKED TaskRevokedError") for text in outcomes]
        task, canvas = outcomes
        return Observation(task, canvas, self.read_journal(case), sorted(self.events[id]), self.page.wait_for_state(id))


def observe(setup: Setup, sandbox: Sandbox, urls: Callable[[str], str]) -> dict[Case, Observation]:
    folder = sandbox.folder / f"endings-{setup}"
    folder.mkdir()
    # The test's own process receives events, so it needs a worker's key too.
    broker_url, backend_url = (with_key(urls(name), "worker") for name in (setup.broker, setup.backend))
    environ = {URL_VARIABLE: broker_url, "GUIDE_BACKEND_URL": backend_url, "GUIDE_FOLDER": str(folder)}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environ.items():
            patch.setenv(name, value)
        patch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
        backend = Backend(setup.broker, urls(setup.broker), sandbox)
        page = GuideApp(load(Path(__file__).with_name("endings.py")), backend)
        try:
            return Run(page, setup, environ).observe()
        finally:
            page.close()


@pytest.fixture(scope="module")
def on_redis(sandbox: Sandbox, urls: Callable[[str], str]) -> dict[Case, Observation]:
    return observe(Setup("redis", "celery", "redis"), sandbox, urls)


@pytest.fixture(scope="module", params=SETUPS, ids=str)
def tq_setup(request: pytest.FixtureRequest) -> Setup:
    return request.param


@pytest.fixture(scope="module")
def on_tq(tq_setup: Setup, sandbox: Sandbox, urls: Callable[[str], str]) -> dict[Case, Observation]:
    return observe(tq_setup, sandbox, urls)


def expect_on_tq(on_redis: Observation, setup: Setup, case: Case) -> Observation:
    expected = attrs.evolve(on_redis, tq_state=case.ending.tq_state)
    if setup.worker == "tq":
        expected = attrs.evolve(expected, events=[])
        if case.ending.name == "killed":  # The task runs again, until it has crashed three times.
            expected = attrs.evolve(expected, journal=sorted([*expected.journal, "started", "started"]))
        if case.ending.name == "hard-limit":  # Celery's worker reports this failure twice.
            expected = attrs.evolve(expected, journal=sorted(set(expected.journal)))
    return expected


@pytest.mark.parametrize("case", CASES, ids=str)
def test_task_ends_as_on_redis(
    case: Case, tq_setup: Setup, on_redis: dict[Case, Observation], on_tq: dict[Case, Observation]
) -> None:
    assert attrs.asdict(on_tq[case]) == attrs.asdict(expect_on_tq(on_redis[case], tq_setup, case))
