"""A retry that replaces a failed step with another call continues, and reports that the ``step_id`` has changed."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import structlog

from tq import App, Retry, current, sleep, step
from tq.model.exported_history import ExportedHistory
from tq.testing import memory_broker
from tq.worker.durable.advice import FAILED_TRY_EVENT
from tq.worker.durable.dry_run import ReplayStatus, read_only, replay_history
from tq.worker.handlers import LoadedApp


@step
async def check(name: str) -> None: ...


def build_app(form: str, change: str, step_ids: list[str]) -> App:
    app = App(runtime="asyncio")

    @app.task(name="refund")
    async def refund(cents: int) -> None: ...

    forms: dict[str, Any] = {"undo": {"undo": refund}, "tries": {"retry": Retry(max_attempts=2)}, "key": {"key": "a"}}

    @step(name="pay" if change == "name" else "charge", timeout=2, **forms.get(form, {}))
    async def charge(cents: int) -> None:
        step_ids.append(current().step_id)
        await asyncio.sleep(0 if change else 3)

    @app.durable_task(name="sell", retry=Retry(backoff_base=600, cap=600))
    async def sell() -> None:
        await check("stock")
        if change == "inserted step":
            await check("fraud")
        async with asyncio.timeout(1 if form == "loop timeout" else None):
            call = charge(600 if change == "arguments" else 500)
            await (asyncio.gather(check("address"), call) if form == "gather" else call)
        await sleep(60)

    return app


@pytest.mark.parametrize(
    ("form", "change", "is_noted", "is_replaced"),
    [
        *[(form, "arguments", True, True) for form in ("plain", "undo", "tries", "loop timeout", "gather")],
        *[(form, "body", False, False) for form in ("plain", "undo", "gather")],
        ("plain", "name", True, True),
        ("key", "arguments", False, False),
        ("plain", "inserted step", True, False),  # A dry run cannot see past a new step.
    ],
)
def test_new_step_id_is_reported(form: str, change: str, is_noted: bool, is_replaced: bool) -> None:
    step_ids: list[str] = []
    old, new = build_app(form, "", step_ids), build_app(form, change, step_ids)
    with structlog.testing.capture_logs() as logs:
        with memory_broker() as broker:
            broker.use(old)
            worker = broker.worker(old)
            handle = old.tasks["sell"].submit()
            broker.advance(30)
            worker.stop()
            history = ExportedHistory.from_json(broker.client.export_history(handle.id))
            broker.worker(new)
            handle.result()
        loaded = LoadedApp(new.handlers, new.worker_middleware, new.resources, new)
        with read_only(loaded):
            report = replay_history(loaded, history)
    assert len(set(step_ids)) == 1 + is_replaced
    reports = [entry for entry in logs if "step" in entry and entry["event"] != FAILED_TRY_EVENT]
    assert [(entry["log_level"], entry["step"]) for entry in reports] == [("warning", "charge")] * is_replaced
    assert (report.status, len(report.notes)) == (ReplayStatus.OK, is_noted)
