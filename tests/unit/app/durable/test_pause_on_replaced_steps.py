"""A fix that replaces a paused step is reported by the deploy check and by the worker."""

from __future__ import annotations

import asyncio

import pytest

from tq import App, sleep, step
from tq.model.exported_history import ExportedHistory
from tq.testing import memory_broker
from tq.worker.durable import flush
from tq.worker.durable.dry_run import read_only, replay_history
from tq.worker.handlers import LoadedApp


def build(shape: str, fix: str | None) -> App:
    app = App()

    @step(name="bill" if fix == "name" else "charge")
    async def charge(month: int, reference: str) -> None:
        await asyncio.sleep(0.1)
        if fix is None:
            raise NameError("amuont")

    @step(name="mail")
    async def mail(month: int) -> None:
        await asyncio.sleep(1)

    @app.durable_task(name="lease", pause_on=NameError)
    async def lease() -> None:
        reference = "new" if fix == "arguments" else "old"
        for month in range(3):
            if shape == "alone":
                await charge(month, reference)
            elif shape == "gather":
                await asyncio.gather(charge(month, reference), mail(month))
            else:
                async with asyncio.TaskGroup() as group:
                    group.create_task(mail(month))
                    group.create_task(charge(month, reference))
            await sleep(3600)

    return app


@pytest.mark.parametrize("shape", ["alone", "gather", "group"])
@pytest.mark.parametrize("fix", ["body", "arguments", "name"])
def test_replaced_step_is_reported_once(shape: str, fix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    warned = []
    monkeypatch.setattr(flush, "warn_replaced_step", lambda _context, name, _new_name: warned.append(name))
    with memory_broker() as broker:
        worker = broker.run(app := build(shape, None))
        handle = app.tasks["lease"].submit()
        broker.advance(60)
        worker.stop()
        history = broker.client.export_history(handle.id)
        broker.run(build(shape, fix))
        handle.result()
    fixed = build(shape, fix)
    loaded = LoadedApp(fixed.handlers, fixed.worker_middleware, fixed.resources, fixed)
    with read_only(loaded):
        notes = replay_history(loaded, ExportedHistory.from_json(history)).notes
    assert (len(notes), warned) == ((0, []) if fix == "body" else (1, ["charge"]))
