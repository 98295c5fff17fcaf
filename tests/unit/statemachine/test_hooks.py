"""Tests of completion hooks in the state machine: declarations, triggers and retention."""

import json
from uuid import UUID

import pytest

from tests.unit.statemachine.declarations import hook
from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.errors import InvalidRequest, NotFound, PayloadTooLarge, SessionLost
from tq.model.enums import JOB_CANCEL, Feature
from tq.model.task_spec import ON_FAILURE, ON_SUCCESS, Retry
from tq.statemachine import commands as c
from tq.statemachine.settings import Settings
from tq.statemachine.table_scan import scan
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.statemachine.views.job_views import slice_limit
from tq.store import keys
from tq.store.tables import Table

OLD, NEW, OTHER = (name.ljust(16, b"-") for name in (b"old", b"new", b"other"))
CLEANUP = (c.Timer.RESULT_TTL, c.Timer.KEPT, c.Timer.RETENTION)


class HookDriver(Driver):
    def __init__(self, *hooks, **settings):
        super().__init__(Settings(**settings))
        self.start_worker(SESSION, *hooks)

    def start_worker(self, session, *hooks):
        self.open_session(session, types=("echo", "after"), queues=("default", "hooks"))
        if hooks:
            assert self.execute(c.HooksDeclare(session, list(hooks))) is None

    def declared(self):
        self.restart()
        return [(view["queue"], view["hook"], view["workers"]) for view in self.machine.hooks.views("echo")]

    def wait(self, ms, *kinds):
        self.now_ms += ms
        for kind in (*kinds, c.Timer.HOOK):
            self.advance(kind)

    def hooks(self):
        return queries.list_tasks(self.txn, {"queue": "hooks"}, 100, None)[0]

    def watched(self):
        """Submit the due hooks, and return the numbers of the tasks that all hooks are for."""
        self.wait(0)
        return sorted(UUID(task["headers"]["tq-hook"]).int for task in self.hooks())

    def start(self, *numbers, **fields):
        self.submit(*numbers, **fields)
        return self.claim(len(numbers), ("default",))

    def exists(self, n):
        try:
            return bool(self.view(n))
        except NotFound:
            return False


# ---- Triggers ----


def test_each_way_of_finishing_triggers_one_hook():
    d = HookDriver(hook())
    completed, failed = d.start(1, 2)
    d.complete(*completed)
    d.fail(*failed, permanent=True)
    d.submit(3)
    d.execute(c.Cancel([id_of(3)], 0))
    d.submit(4, expires_in_ms=5)
    d.submit(5, deadline_ms=5)
    d.submit(6, depends_on=((id_of(2), ON_SUCCESS),))
    d.wait(5, c.Timer.EXPIRES, c.Timer.DEADLINE)
    assert [d.state(n) for n in range(1, 7)] == ["completed", "dead", "cancelled", "expired", "dead", "skipped"]
    assert d.watched() == [1, 2, 3, 4, 5, 6]
    payloads = [json.loads(queries.get_task(d.txn, task["id"], 1)["payload"]) for task in d.hooks()]
    assert sorted(UUID(payload["id"]).int for payload in payloads) == [1, 2, 3, 4, 5, 6]
    assert {UUID(bytes=task["id"]).version for task in d.hooks()} == {7}


def test_other_states_queues_types_and_harmless_reasons_trigger_nothing():
    d = HookDriver(hook(states=["cancelled", "skipped"]))
    d.complete(*d.start(1)[0])
    d.submit(2, depends_on=((id_of(1), ON_FAILURE),))
    d.submit(3, 4, debounce=("key", 1_000, 0))
    d.submit(5, queue="staging")
    d.submit(6, type="other")
    d.execute(c.Cancel([id_of(5), id_of(6)], 0))
    assert [d.view(n)["reason"] for n in (2, 3)] == ["unneeded", "replaced"]
    assert d.watched() == []


@pytest.mark.parametrize("cause", ["timeout", "deadline", "grace", "crash"])
def test_hook_of_an_interrupted_attempt_waits_one_lease(cause):
    d = HookDriver(hook(), crashes_max=1)
    options = {"timeout": {"timeout_ms": 5, "retry": Retry(1)}, "deadline": {"deadline_ms": 5}}.get(cause, {})
    [lease] = d.start(1, **options)
    if cause == "grace":
        d.execute(c.Cancel([id_of(1)], 5))
    d.wait(5, c.Timer.TIMEOUT, c.Timer.DEADLINE, c.Timer.GRACE)
    d.execute(c.LeasesExpire([list(lease)]))
    assert d.state(1) in ("dead", "cancelled")
    d.wait(d.settings.lease_ms - 1)
    assert d.watched() == []
    d.wait(1)
    assert d.watched() == [1]


def test_triggered_hook_survives_a_restart_and_the_removal_of_its_declaration():
    d = HookDriver(hook())
    d.make_dead(1)
    assert d.execute(c.HooksRemove("echo", ["default", "unknown"])) == 1
    d.restart()
    d.make_dead(2)
    assert d.watched() == [1]


def test_hooks_of_a_retried_task_run_one_at_a_time():
    d = HookDriver(hook())
    d.make_dead(1)
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    d.complete(*d.claim()[0])
    assert d.watched() == [1, 1]
    [first] = d.claim(5)
    d.complete(*first)
    assert len(d.claim(5)) == 1


def test_hook_triggers_no_hook():
    d = HookDriver(hook(), hook("echo", type="after", queues=["hooks"]))
    d.make_dead(1)
    d.wait(0)
    d.complete(*d.claim()[0])
    assert d.watched() == [1]


def test_hook_ignores_the_length_limit_and_default_expiry_of_its_queue():
    d = HookDriver(hook())
    d.execute(
        c.QueueSet(d.new_operation_id(), "hooks", "me", [["max_length", 1], ["expires_in_ms", 5], ["timeout_ms", 9]])
    )
    d.make_dead(1, 2)
    d.wait(0)
    d.wait(10, c.Timer.EXPIRES)
    assert [(task["state"], task["timeout_ms"]) for task in d.hooks()] == [("pending", 9)] * 2


def test_hook_waits_for_a_free_name(monkeypatch):
    d = HookDriver(hook())
    d.make_dead(1)
    with monkeypatch.context() as patch:
        patch.setattr(limits, "NAMES_MAX", 1)
        assert d.watched() == []
    d.wait(limits.MINUTE_MS)
    assert d.watched() == [1]


def test_hook_whose_id_was_taken_gets_another():
    d = HookDriver(hook())
    d.make_dead(1)
    [(key, _)] = scan(d.txn, Table.KEYS, keys.pending_hook(b""))
    d.submit(int.from_bytes(key[-16:]), type="other")
    d.wait(0)
    d.wait(limits.MINUTE_MS)
    assert d.watched() == [1]
    d.complete(*d.claim()[0])
    assert d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))[0][1] is None


def test_bulk_cancellation_takes_smaller_slices_while_hooks_exist():
    d = HookDriver(hook())
    d.submit(*range(1, 1_001))
    d.submit(1_001)
    job = d.new_operation_id()
    d.execute(c.JobBegin(job, JOB_CANCEL, Filter().to_command()))
    assert slice_limit(d.txn, job) == limits.JOB_SLICE_TASKS // 2
    d.execute(c.HooksRemove("echo", ["default"]))
    assert slice_limit(d.txn, job) == limits.JOB_SLICE_TASKS


# ---- Retention ----


@pytest.mark.parametrize("settings", [{"finished_keep_tasks": 0}, {"finished_keep_ms": 50}, {"finished_keep_bytes": 1}])
def test_task_and_result_are_kept_until_the_hook_completes(settings):
    d = HookDriver(hook(), **settings)
    d.execute(c.FinishedBytesSet(settings.get("finished_keep_bytes", 0)))
    d.complete(*d.start(1, result_ttl_ms=1)[0], b"receipt")
    for _ in range(2):  # Before and after the hook is submitted.
        assert d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))[0][1] is not None
        d.wait(10 * limits.DAY_MS, *CLEANUP)
        assert d.view(1)["result"] == b"receipt"
    d.complete(*d.claim()[0])
    d.wait(10 * limits.DAY_MS, *CLEANUP)
    assert not d.exists(1)
    assert d.hooks() == []
    assert [key[:2] for key, _ in scan(d.txn, Table.KEYS) if key[:1] in b"aj"] == [b"ah", b"as"]


def test_dead_hook_keeps_the_task_until_it_is_purged():
    d = HookDriver(hook(), finished_keep_ms=50)
    d.complete(*d.start(1)[0])
    d.wait(0)
    [lease] = d.claim()
    d.fail(*lease, permanent=True)
    d.wait(limits.DAY_MS, *CLEANUP)
    assert d.exists(1)
    d.execute(c.Purge(d.new_operation_id(), [lease[0]]))
    d.wait(0, *CLEANUP)
    assert not d.exists(1)


# ---- Declarations ----


def test_newest_version_applies_during_a_deployment_and_its_rollback():
    d = HookDriver(hook("v1"))
    d.start_worker(NEW, hook("v2"))
    d.start_worker(OLD, hook("v1"))
    assert d.execute(c.HooksDeclare(SESSION, [hook("v1")])) is None
    assert d.declared() == [("default", "v2", 1)]
    d.execute(c.SessionClose(NEW))
    assert d.declared() == [("default", "v1", 2)]


def test_hook_persists_while_no_worker_shows_that_the_code_lacks_it():
    d = HookDriver(hook())
    d.execute(c.SessionsEnd([SESSION]))
    d.start_worker(OLD)  # It predates hooks, or is about to declare them.
    d.open_session(NEW, types=("echo", *Feature), queues=("staging",))
    d.open_session(OTHER, types=("other", *Feature))
    assert d.declared() == [("default", "after", 0)]


@pytest.mark.parametrize("starts_first", [False, True])
@pytest.mark.parametrize("has_other_hooks", [False, True])
def test_hook_is_deleted_when_only_code_without_it_serves_the_task(starts_first, has_other_hooks):
    d = HookDriver(hook(queues=["default", "unserved"]))
    if not starts_first:
        d.execute(c.SessionClose(SESSION))
    if has_other_hooks:
        d.start_worker(NEW, hook(type="other"))
    else:
        d.open_session(NEW, types=("echo", Feature.NO_HOOKS))
    if starts_first:
        assert len(d.declared()) == 2
        d.execute(c.SessionClose(SESSION))
    assert d.declared() == [("unserved", "after", 0)]


def test_end_of_a_session_does_not_affect_a_hook_that_was_removed_and_declared_again():
    d = HookDriver(hook())
    d.execute(c.HooksRemove("echo", ["default"]))
    assert d.declared() == []
    d.start_worker(NEW, hook())
    d.execute(c.SessionClose(SESSION))
    assert d.declared() == [("default", "after", 1)]


@pytest.mark.parametrize(
    ("hooks", "error"),
    [
        ([hook(), hook("second")], InvalidRequest),
        ([hook(states=["running"])], InvalidRequest),
        ([hook(queues=[""])], InvalidRequest),
        ([hook(expires_in_ms=5)], InvalidRequest),
        ([hook(unique=("key", 0))], InvalidRequest),
        ([hook(headers=(("a", "b" * 2_000),))], PayloadTooLarge),
        ([["echo", ["default"], [], b"junk"]], InvalidRequest),
        ([hook(type=f"t{n}", queues=map(str, range(101))) for n in range(100)], InvalidRequest),
    ],
)
def test_invalid_declaration_changes_nothing(hooks, error):
    d = HookDriver(hook())
    before = d.digest()
    assert isinstance(d.execute(c.HooksDeclare(SESSION, hooks)), error)
    assert isinstance(d.execute(c.HooksDeclare(NEW, [hook()])), SessionLost)
    assert d.digest() == before


def test_workers_without_hooks_do_not_raise_the_log_format():
    d = Driver(format_=None)
    d.open_session(types=("echo", *Feature))
    d.make_dead(1)
    d.execute(c.SessionClose(SESSION))
    assert d.machine.format == 1
