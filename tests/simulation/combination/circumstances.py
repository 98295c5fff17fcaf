"""The table of circumstances. Each row changes some fields of the ``Setup``. Rows compose unless they disagree."""

from collections.abc import Iterable

from tests.simulation.combination import codecs, concurrency, interventions
from tests.simulation.combination.concurrency import LATE_S, SOON_S
from tests.simulation.combination.program import NeedsOperator
from tests.simulation.combination.setup import Release, Setup
from tq import Fatal

ORIGINAL, REPRICED, EMPTY = Release(), Release(amount="9.99"), Release(has_operations=False)


def on(runtime: str, **fields) -> dict:
    return {"runtime": runtime, **fields}


def simulated(**fields) -> dict:
    """Return a row that needs virtual time, or control over the worker and its client."""
    return {"broker": "simulated", **fields}


def at_each_event(interruption, **fields) -> dict:
    return simulated(interruptions=(interruption,), **fields)


def pause(before: Release, after: Release, resolution) -> dict:
    return simulated(releases=(before, after), resolution=resolution, decorator="durable_task", final_state="completed")


CIRCUMSTANCES: dict[str, dict] = {
    "def": on("def"),
    "trio": on("trio"),
    "asyncio": on("asyncio"),
    "child-process": on("def", broker="real", host="worker"),
    "embedded:thread": on("def", broker="real", host="blocking"),
    "embedded:host-loop": on("asyncio", broker="real", host="uvloop"),
    "plain-task": {"decorator": "task", "is_checked": True},
    "unchecked-history": simulated(decorator="task", is_checked=False),
    "no-first-step": {"has_first_step": False},
    "slow-children": simulated(has_slow_children=True),
    "branches:threads": on("def", branches=concurrency.threads),
    "branches:nursery": on("trio", branches=concurrency.nursery),
    "branches:gather": on("asyncio", branches=concurrency.gather),
    "branches:task-group": on("asyncio", branches=concurrency.task_group),
    "in-time:trio": on("trio", around=concurrency.move_on_after(LATE_S)),
    "in-time:asyncio": on("asyncio", around=concurrency.timeout_caught(LATE_S)),
    "in-time:shield": on("asyncio", around=concurrency.shield),
    "timeout:move-on-after": on("trio", around=concurrency.move_on_after(SOON_S)),
    "timeout:move-on-now": on("trio", around=concurrency.move_on_after(0)),
    "timeout:fail-after": on("trio", around=concurrency.fail_after_caught),
    "timeout:cancel-nursery": on("trio", around=concurrency.cancel_nursery),
    "timeout:asyncio": on("asyncio", around=concurrency.timeout_caught(SOON_S)),
    "timeout:asyncio-now": on("asyncio", around=concurrency.timeout_caught(0)),
    "timeout:cancellation-caught": on("asyncio", around=concurrency.cancellation_caught),
    "timeout:wait-for": on("asyncio", around=concurrency.wait_for),
    "timeout:cancel-task": on("asyncio", around=concurrency.cancel_task),
    "timeout:durable-sleep": on("asyncio", around=concurrency.cancel_after_durable_sleep),
    "timeout:long-trio": on("trio", around=concurrency.overstaying(concurrency.move_on_after)),
    "timeout:long-as-completed": on("asyncio", around=concurrency.overstaying(concurrency.as_completed)),
    "uncaught-timeout:trio": on("trio", around=concurrency.fail_after_uncaught),
    "uncaught-timeout:asyncio": on("asyncio", around=concurrency.timeout_uncaught),
    "codec:app": {"app_codec": codecs.Reversed},
    "codec:task": {"task_codec": codecs.OfTask},
    "codec:children": {"child_codec": codecs.OfChildren},
    "codec:nonce": {"app_codec": codecs.WithNonce},
    "codec:failing-once": simulated(app_codec=codecs.FailingOnce),
    "crash": simulated(crashes=True),
    "crash:short-retention": simulated(crashes=True, has_short_retention=True, has_first_step=True),
    "retry:automatic": {"failure": ConnectionError},
    "retry:manual": {"failure": NeedsOperator, "final_state": "completed"},
    "retry:after-cancel": at_each_event(
        interventions.cancel_and_retry, has_slow_children=True, final_state="completed"
    ),
    "fatal": {"failure": Fatal, "final_state": "dead"},
    "cancel": at_each_event(interventions.cancel, has_slow_children=True, final_state="cancelled"),
    "continue-as-new": {"generations": 2},
    "continue-as-new:background": on("asyncio", generations=2, continuation=concurrency.from_background_task),
    "40-days:unanswered": at_each_event(interventions.wait_then_answer, has_slow_children=True),
    "40-days:answered": at_each_event(interventions.answer_then_wait),
    "deploy:new-defaults": at_each_event(interventions.add_defaults, releases=(ORIGINAL,)),
    "pause:use-recorded": pause(ORIGINAL, REPRICED, interventions.use_recorded),
    "pause:run-new": pause(EMPTY, ORIGINAL, interventions.run_new),
    "pause:skip": pause(ORIGINAL, EMPTY, interventions.skip),
    "pause:retry": pause(ORIGINAL, EMPTY, interventions.roll_back),
    "pause-on:function": simulated(bug="function", decorator="durable_task"),
    "pause-on:step": simulated(bug="step", decorator="durable_task"),
    "pause-on:replay": simulated(bug="replay", decorator="durable_task"),
    "restricted-key": simulated(has_restricted_key=True),
    "outbox": simulated(has_outbox=True),
    "hook": {"has_hook": True},
    "stored-log": {"stores_log": True},
    "second-app": simulated(has_second_app=True),
    "no-cleanup": {"decorator": "durable_task", "waits_for_cleanup": False},
}


def compose(names: Iterable[str]) -> Setup | None:
    """Return the setup of these circumstances, or None if two of them disagree. Without any, it is the plain run."""
    fields: dict = {}
    for name in names:
        for field, value in {"is_replayed": True, **CIRCUMSTANCES[name]}.items():
            if field == "interruptions":
                fields[field] = fields.get(field, ()) + value
            elif fields.setdefault(field, value) != value:
                return None
    return Setup(**fields)
