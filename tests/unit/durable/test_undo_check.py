"""A dry run reports the registered compensations that new code cannot run."""

import json
from typing import Any

import pytest

from tq import App, Retry, sleep, step
from tq.model.exported_history import ExportedHistory
from tq.testing import assert_replays, memory_broker


def build_app(change: str = "", *, is_child: bool = False, fails: bool = False, waits: bool = False) -> App:
    app = App()

    def delete(name: str) -> None: ...
    def with_required(name: str, region: str) -> None: ...
    def with_default(name: str, region: str = "eu") -> None: ...
    def with_type(name: int) -> None: ...

    function: Any = {"required": with_required, "default": with_default, "type": with_type}.get(change, delete)
    undo = (App() if change == "other app" else app).task(
        name="remove" if change in ("renamed", "alias") else "delete", queue="new" if change == "queue" else "cleanup"
    )(function)
    if change == "alias":
        app.task(name="delete", queue="cleanup")(delete)
    child = app.task(name="create")(delete).options(undo=undo)

    @app.durable_task(name="provision", retry=Retry(max_attempts=1), wait_for_cleanup=waits)
    def provision() -> None:
        name = "database" if change == "argument" else "server"
        if is_child:
            child.task(name).result()
        else:
            step(name="create", undo=undo)(delete)(name)
        sleep(100)
        assert not fails

    return app


def export(app: App, seconds: float = 10, *, cancels: bool = False, undo_arguments: bool = True) -> Any:
    with memory_broker() as broker:
        broker.run(app)
        handle = app.tasks["provision"].submit()
        broker.advance(seconds)
        if cancels:
            handle.cancel()
            broker.advance(60)
        return json.loads(json.dumps(broker.client.export_history(handle.id, undo_arguments=undo_arguments)))


@pytest.mark.parametrize("is_child", [False, True], ids=["step", "child"])
def test_only_changes_that_strand_a_compensation_are_reported(is_child: bool) -> None:
    history = export(build_app(is_child=is_child))
    for change in ("", "default", "alias", "other app"):
        assert_replays(build_app(change, is_child=is_child), history)
    for change in ("renamed", "required", "type", "queue"):
        with pytest.raises(AssertionError, match="`delete`"):
            assert_replays(build_app(change, is_child=is_child), history)


@pytest.mark.parametrize(("fails", "cancels", "count"), [(False, False, 0), (True, False, 1), (True, True, 0)])
def test_finished_task_exports_only_outstanding_compensations(fails: bool, cancels: bool, count: int) -> None:
    assert len(export(build_app(fails=fails), 200, cancels=cancels)["undos"]) == count


def test_task_in_cleanup_is_checked_only_for_its_compensations() -> None:
    app = build_app(fails=True, waits=True)
    with memory_broker() as broker:
        broker.run(app)
        broker.client.pause("cleanup")
        handle = app.tasks["provision"].submit()
        broker.advance(200)
        history = broker.client.export_history(handle.id)
    assert_replays(build_app("argument"), history, call_timeout=0.02)
    with pytest.raises(AssertionError, match="`delete`"):
        assert_replays(build_app("renamed"), history)


def test_each_call_may_choose_the_queue_of_its_compensation() -> None:
    app = App()

    def call(region: str) -> None: ...

    delete = app.task(name="delete")(call)

    @app.durable_task(name="provision")
    def provision() -> None:
        for region in ("eu", "us"):
            step(name="create", undo=delete.options(queue=region))(call)(region)
        sleep(100)

    assert_replays(app, export(app))


def test_export_without_arguments_still_has_the_type() -> None:
    history = export(build_app(), undo_arguments=False)
    assert [(undo.type, undo.payload) for undo in ExportedHistory.from_json(history).undos or ()] == [("delete", None)]
    assert_replays(build_app(), history)
    del history["undos"]  # Files from older releases lack this field.
    assert_replays(build_app(), history)


def test_arguments_of_a_held_child_are_printed() -> None:
    with pytest.raises(AssertionError, match=r"create\('database'\)"):
        assert_replays(build_app("argument", is_child=True), export(build_app(is_child=True)), call_timeout=0.02)
