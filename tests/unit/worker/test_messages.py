"""The complete wording of the worker's errors. Other tests check only exception classes, values and option names."""

import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import attrs
import pytest
from syrupy.assertion import SnapshotAssertion

from tq import Middleware, current, resource
from tq.attempt import outcomes
from tq.errors import InvalidRequest, TqError
from tq.model.enums import COMPLETE
from tq.verdicts import Snooze
from tq.worker import resources
from tq.worker.handlers import Handlers, load
from tq.worker.middleware import validate_middleware
from tq.worker.session.registration import validate_settings
from tq.worker.settings import WorkerSettings


def sync_handler(payload: bytes, ctx: Any, **injected: Any) -> None: ...


async def async_handler(payload: bytes, ctx: Any, **injected: Any) -> None: ...


async def async_factory() -> None: ...


def failing_factory() -> None:
    raise OSError("connection refused")


class SyncOnly(Middleware):
    def around(self, ctx: Any, call_next: Callable[[], Any]) -> Any:
        return call_next()


def registry(*executors: Any) -> Handlers:
    """Return one handler per executor, each named after its executor and requesting the resource ``db``."""
    handlers = Handlers()
    for executor in executors:
        function = async_handler if executor.startswith("async") else sync_handler
        handlers.register(executor, function, executor=executor, resources={"db": "db"})
    return handlers


def messages(*calls: Callable[[], object]) -> str:
    lines = []
    for call in calls:
        with pytest.raises(TqError) as caught:
            call()
        lines.append(f"{type(caught.value).__name__}: {caught.value.message}")
    return "\n".join(lines)


def test_registration_errors(snapshot: SnapshotAssertion) -> None:
    register: Any = registry("thread").register
    text = messages(
        lambda: register("", sync_handler),
        lambda: register("thread", sync_handler),
        lambda: register("send", "text"),
        lambda: register("send", sync_handler, content_type=None),
        lambda: register("send", sync_handler, executor="fiber"),
        lambda: register("send", async_handler, executor="process"),
        lambda: Handlers(resources={"db": dict}).resource("db"),
    )
    assert text == snapshot


def test_module_loading_errors(snapshot: SnapshotAssertion, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "without_app.py").write_text("")
    (tmp_path / "without_tasks.py").write_text("import tq\napp = tq.App()")
    (tmp_path / "other_app_name.py").write_text("import tq\nshop = tq.App()")
    text = messages(
        lambda: load("shop/tasks.py"),
        lambda: load("missing_module"),
        lambda: load("without_app"),
        lambda: load("without_tasks"),
        lambda: load("other_app_name"),
    )
    assert text.replace(str(tmp_path), "DIRECTORY") == snapshot


def test_settings_errors(snapshot: SnapshotAssertion) -> None:
    settings = WorkerSettings("w", ["default"], 4, 1_000, {})
    text = messages(
        lambda: validate_settings(attrs.evolve(settings, name=""), []),
        lambda: validate_settings(attrs.evolve(settings, name="\udce9"), []),
        lambda: validate_settings(attrs.evolve(settings, concurrency=0), []),
        lambda: validate_settings(attrs.evolve(settings, queues=[f"q{number}" for number in range(101)]), []),
        lambda: validate_settings(settings, [f"t{number}" for number in range(1_001)]),
    )
    assert text == snapshot


def test_resource_and_middleware_errors(snapshot: SnapshotAssertion) -> None:
    not_callable: Any = "text"
    text = messages(
        lambda: resources.plan_resources(registry("thread"), {"cache": dict}),
        lambda: resources.plan_resources(registry("thread"), {"db": not_callable}),
        lambda: resources.plan_resources(registry("thread"), {"db": async_factory}),
        lambda: resources.plan_resources(registry("async", "asyncio"), {"db": async_factory}),
        lambda: resources.create_resources(["db"], {"db": failing_factory}, ExitStack()),
        lambda: resource("db").execute,
        lambda: validate_middleware(["text"], registry("thread")),
        lambda: validate_middleware([SyncOnly()], registry("asyncio")),
        current,
    )
    assert text == snapshot


def test_attempt_failures(snapshot: SnapshotAssertion) -> None:
    failures: list[Any] = [
        outcomes.outcome_of_result("", {"a": 1}),
        outcomes.outcome_of_result("", outcomes.Result("\ud800", b"")),
        outcomes.outcome_of_error(Snooze(1.8e9)),
        outcomes.outcome_of_error(ValueError("bad input"), lambda error: bool(1 / 0)),
        outcomes.replace_rejected_outcome(COMPLETE, None, InvalidRequest("the broker's reason")),
    ]
    assert "\n".join(f"{body[0][0]}: {body[0][1]}" for _outcome, body in failures) == snapshot
