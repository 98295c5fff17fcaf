"""Salvage of a state that uses most features, after the loss of each row in turn."""

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tests.unit.statemachine.limits.limit_driver import QUEUES, LimitDriver, use
from tq import limits
from tq.model.enums import Feature, Outcome, State
from tq.model.task_spec import ON_DONE, ON_SUCCESS, UNIQUE_PENDING, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.salvage.rehearsal import rehearse
from tq.statemachine.salvage.repair import repair
from tq.statemachine.salvage.rows import Losses, read_tasks
from tq.statemachine.schedules import crons
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table

INNER, OUTER = id_of(90), id_of(91)
CHILDREN = {id_of(20): id_of(21), id_of(23): id_of(24)}
TIMERS = (c.Timer.DUE, c.Timer.WAKE, c.Timer.HOOK, c.Timer.KEY_LIMIT, c.Timer.GROUP_OPEN)


def spec(n):
    return encode(Spec(id_of(n), "echo", b""))


def after(*numbers):
    return tuple((id_of(n), ON_DONE) for n in numbers)


@pytest.fixture(scope="module")
def intact():
    d = LimitDriver(api=("concurrency", "1"), tenant=("concurrency", "1"), rate=("rate", "1/s"))
    assert d.execute(c.HooksDeclare(SESSION, [["other", ["default"], ["completed"], spec(0)]])) is None
    assert d.execute(c.CronsDeclare(SESSION, [["nightly", {"expression": "@daily", "task": spec(0)}]])) == [None]
    d.add([1, 2, 3], use(), use("tenant", "a"), fair_key="a", queue="a")
    d.add([4, 5], use("rate"), order_key="order")
    d.add([6, 7, 8], concurrency_key=("slots", 2), rate_key=("rate", "1/s"))
    d.add([9], type="other")
    groups = [[OUTER, "outer", None, [INNER, id_of(12)], []], [INNER, "inner", None, [id_of(10)], [id_of(11)]]]
    d.execute(c.SubmitGroups([spec(10), spec(11), spec(12)], groups))
    d.submit(13, limits=(use(),), depends_on=after(2, 12, 91), inputs=((id_of(12), "x"),))
    d.submit(14, 15, debounce=("key", 1_000, 0))
    d.add([20, 22, 23])
    d.start()
    d.end(9)
    d.end(12)
    d.acquire(6, 2, use())
    d.add([21, 24], kept_for=id_of(20))
    d.execute(c.StepsAppend([[id_of(20), d.fences[20], 0, b"step", spec(30), True]]))
    d.end(20, Outcome.WAIT, [[[id_of(21), True]], None, True])
    d.end(22, Outcome.WAIT, [[], None, True, [], ["go"]])
    d.end(23, Outcome.FOLLOW, [id_of(24), ""])
    d.execute(c.Signal(d.new_operation_id(), id_of(20), "unread", "", b""))
    assert {d.state(n) for n in (13, 20, 22, 23)} == {"waiting"}
    return d


def copy_without(source, lost_table=None, lost_keys=()):
    d = Driver()
    d.index, d.operation_count = source.index, source.operation_count
    for table in Table:
        d.txn.put_many(
            table, [row for row in scan(source.txn, table) if table != lost_table or row[0] not in lost_keys]
        )
    return d


def salvage_and_run(d):
    """Salvage the state and run all tasks. Return the losses and the tasks that have completed."""
    losses = repair(d.txn)
    d.restart()
    d.apply(*[c.Cancel([id], 0) for id in losses.incomplete], c.SessionClose(SESSION))
    trial = copy_without(d)
    trial.restart()

    def apply(command, time_ms):
        trial.now_ms = time_ms
        return trial.execute(command)

    rehearse(trial.txn, apply)
    d.open_session(types=("echo", "other", *Feature), queues=QUEUES)
    d.execute(c.Signal(d.new_operation_id(), id_of(22), "go", "", b""))
    for _ in range(7):
        d.now_ms += limits.MINUTE_MS
        d.apply(c.DependentsStep(), *[c.Advance(int(kind), 100, 0) for kind in TIMERS])
        granted = dict(d.claim(100))
        assert len(granted.keys() & map(id_of, (4, 5))) <= 1
        assert len(granted.keys() & map(id_of, (6, 7, 8))) <= 1
        assert len(granted.keys() & map(id_of, (1, 2, 3))) <= 1 or losses.definitions
        for id, fence in granted.items():
            d.complete(id, fence)
    states = {task.id: task.state for task in read_tasks(d.txn)}
    d.submit(16, debounce=("key", 1_000, 0))
    assert d.state(16) == "scheduled"
    assert set(states.values()) == {State.COMPLETED, State.CANCELLED}
    assert not [key for key, _ in scan(d.txn, Table.KEYS) if key.startswith(keys.KEY_LIMIT_PREFIXES)]
    assert crons.list_due(d.txn, d.now_ms, 10) or losses.definitions
    return losses, {id for id, state in states.items() if state is State.COMPLETED}


def test_repair_does_not_change_an_intact_state(intact):
    d = copy_without(intact)
    assert (repair(d.txn), d.digest()) == (Losses(), intact.digest())


@pytest.mark.parametrize(
    "table",
    [table for table in Table if table not in (Table.META, Table.TOMBSTONES, Table.JOBS)],
    ids=lambda table: table.name,
)
def test_every_task_that_is_not_listed_completes_after_the_loss_of_any_row(intact, table):
    _, expected = salvage_and_run(copy_without(intact))
    for key, _ in scan(intact.txn, table):
        try:
            losses, completed = salvage_and_run(copy_without(intact, table, [key]))
            assert all(id in key for id in [*losses.incomplete, *losses.affected])
            assert expected - completed <= {*losses.incomplete, *map(CHILDREN.get, losses.incomplete)}
        except Exception as error:
            error.add_note(f"The lost row is {key!r}.")
            raise


@pytest.mark.parametrize(
    ("table", "key", "expected"),
    [
        (Table.KEYS, keys.inputs(id_of(13)), Losses({id_of(13): "inputs"})),
        (Table.KEYS, keys.group(INNER), Losses(affected={INNER: "group record"})),
        (Table.KEYS, keys.signal(id_of(20), "unread", 1), Losses(affected={id_of(20): "unread signal"})),
        (Table.HISTORY, keys.undo(id_of(20), 0), Losses(affected={id_of(20): "compensation for a step"})),
    ],
    ids=["inputs", "group", "signal", "compensation"],
)
def test_data_that_cannot_be_derived_is_listed(intact, table, key, expected):
    assert repair(copy_without(intact, table, [key]).txn) == expected


def test_retry_of_a_parent_does_not_start_a_task_that_has_lost_its_dependencies():
    d = LimitDriver()
    d.make_dead(1)
    d.submit(2, depends_on=((id_of(1), ON_SUCCESS),))
    d.txn.delete(Table.KEYS, keys.parents(id_of(2)))
    assert repair(d.txn) == Losses({id_of(2): "dependencies"})
    d.restart()
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert (d.state(1), d.state(2)) == ("pending", "skipped")


@pytest.mark.parametrize("tables", [list(Table), [Table.TASKS, Table.SPECS, Table.READY]], ids=["unlisted", "listed"])
@pytest.mark.parametrize(("members", "steps"), [([1, 2], []), ([1], [2]), ([2], [])])
def test_group_fails_if_a_member_is_lost_entirely(members, steps, tables):
    d = LimitDriver()
    group = [OUTER, "outer", None, list(map(id_of, members)), list(map(id_of, steps))]
    d.execute(c.SubmitGroups([spec(n) for n in members + steps], [group]))
    d.submit(3, depends_on=((OUTER, ON_SUCCESS),))
    for table in tables:
        d.txn.delete_many(table, [key for key, value in scan(d.txn, table) if id_of(2) in (key, value[:16])])
    assert repair(d.txn) == Losses(affected={OUTER: "list of members"})
    d.restart()
    for n in d.start():
        d.end(n)
    d.advance(c.Timer.GROUP_OPEN)
    assert d.state(3) == "skipped"
    d.execute(c.Purge(d.new_operation_id(), [id_of(3), OUTER]))
    assert d.txn.get(Table.KEYS, keys.group(OUTER)) is None


def test_only_the_keys_of_surviving_tasks_absorb_submissions():
    d = LimitDriver()
    options = [{"unique": ("kept", UNIQUE_PENDING)}, {"idempotency_key": "kept"}, {"idempotency_key": "lost"}]
    for n, fields in enumerate(options, 1):
        d.submit(n, **fields)
    for table in (Table.TASKS, Table.SPECS, Table.READY):
        d.txn.delete_many(table, [row[0] for row in scan(d.txn, table) if id_of(3) in row])
    repair(d.txn)
    d.restart()
    for n, fields in enumerate(options, 11):
        d.submit(n, **fields)
    assert d.start() == [1, 2, 13]
