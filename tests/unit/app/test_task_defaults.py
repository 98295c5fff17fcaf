"""``App(task_defaults=...)`` has the same effect as stating the options in each decorator."""

from datetime import timedelta

import pytest

from tq import App, Finished, InvalidRequest, Retry

DEFAULTS = {"timeout": timedelta(minutes=1), "retry": Retry(max_attempts=9), "result_ttl": 30, "store_log": True}
OWN = {"timeout": 5, "retry": Retry(max_attempts=2), "result_ttl": 7, "store_log": False}


def work(n: int) -> None: ...
def work_on_batch(ns: list[int]) -> None: ...
def on_finished(task: Finished[None]) -> None: ...


def declare(app, kind, options):
    """Return what a declaration submits and publishes, and whether its log is stored."""
    if kind == "hook":
        watched = app.task(name="watched", **OWN)(work)
        app.on_finished(watched, name="it", queue="hooks", **options)(on_finished)
        submitted = app.hook_declarations
    else:
        submitted = getattr(app, kind)(name="it", **options)(work_on_batch if kind == "batch_task" else work).spec(1)
    [handler] = [handler for handler in app.handlers if handler.type == "it"]
    return submitted, app._build_manifest(has_schedules=False).tasks, handler.log_codec is not None


@pytest.mark.parametrize("kind", ["task", "durable_task", "batch_task", "hook"])
@pytest.mark.parametrize(
    ("stated", "equivalent"),
    [({}, DEFAULTS), ({"timeout": 5}, DEFAULTS | {"timeout": 5}), (OWN, OWN), (dict.fromkeys(DEFAULTS), {})],
)
def test_defaults_equal_stated_options(kind, stated, equivalent):
    if kind == "batch_task":
        equivalent = equivalent | {"store_log": False}
    with_defaults = declare(App(task_defaults=DEFAULTS), kind, stated)
    assert with_defaults == declare(App(), kind, equivalent)
    assert with_defaults[2] is equivalent.get("store_log", False)


@pytest.mark.parametrize(
    ("defaults", "error", "part"),
    [
        ({"timout": 5}, TypeError, "timeout"),
        ({"queue": "mail"}, TypeError, "queue"),
        ({"timeout": "5s"}, InvalidRequest, "timeout"),
        ({"retry": 3}, InvalidRequest, "Retry"),
        ({"result_ttl": -1}, InvalidRequest, "result_ttl"),
        ({"store_log": "yes"}, InvalidRequest, "store_log"),
        ([("timeout", 5)], InvalidRequest, "dictionary"),
    ],
)
def test_invalid_defaults_are_rejected_by_the_app(defaults, error, part):
    with pytest.raises(error, match=part) as raised:
        App(task_defaults=defaults)
    assert "task_defaults" in str(raised.value)
