"""Group results as task inputs: paging and retention."""

from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.model.enums import Feature, State
from tq.model.positions import GRANT_INPUTS
from tq.model.task_spec import ON_DONE, ON_SUCCESS, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter

GROUP = id_of(100)
DAY_MS = 86_400_000


def fan_in(d: Driver, members: int) -> None:
    """Create a group of tasks 1 to ``members``, and task 50, which takes their results."""
    d.open_session(types=("echo", Feature.INPUTS))
    ids = [id_of(n) for n in range(1, members + 1)]
    total = Spec(id_of(50), "echo", b"", depends_on=((GROUP, ON_SUCCESS),), inputs=((GROUP, "*numbers"),))
    specs = [encode(spec) for spec in (*[Spec(id, "echo", b"") for id in ids], total)]
    response: Any = d.execute(c.SubmitGroups(specs, [[GROUP, "g", None, ids, []]], None))
    assert response[1] == [[0, int(State.RUNNING), GROUP, None]], response


def claim_grant(d: Driver) -> list[Any]:
    applied = d.apply(c.Claim(SESSION, d.index, [], 1))
    (grant,) = queries.attach_inputs(d.txn, applied.responses[0])  # type: ignore[arg-type]
    return grant  # type: ignore[no-any-return]


def test_group_results_are_delivered_in_order() -> None:
    d = Driver()
    fan_in(d, 3)
    for id, fence in reversed(d.claim(3)):
        d.complete(id, fence, b"%d" % id[-1])
    names, rows, cursor = claim_grant(d)[GRANT_INPUTS]
    assert (names, cursor) == (["*numbers"], None)
    assert [(row[0], row[1], row[4]) for row in rows] == [(0, id_of(n), b"%d" % n) for n in (1, 2, 3)]


def test_inputs_beyond_grant_size_are_paged() -> None:
    d = Driver()
    fan_in(d, 5)
    for id, fence in d.claim(5):
        d.complete(id, fence, bytes(limits.TASK_INPUTS_BYTES_MAX // 2 - 1_000))
    grant = claim_grant(d)
    _names, rows, cursor = grant[GRANT_INPUTS]
    assert [row[1] for row in rows] == [id_of(1), id_of(2)]
    results, cursor = queries.read_more_inputs(d.txn, id_of(50), grant[3], cursor)
    assert results is not None
    assert ([row[1] for row in results], cursor) == ([id_of(3), id_of(4), id_of(5)], None)
    assert queries.read_more_inputs(d.txn, id_of(50), grant[3] + 1, b"") == (None, None)


def test_inputs_require_worker_support() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    ((id, fence),) = d.claim()
    d.complete(id, fence)
    d.execute(c.Submit([encode(Spec(id_of(2), "echo", b"", depends_on=((id, ON_SUCCESS),), inputs=((id, ""),)))]))
    d.submit(3)
    assert [id for id, _fence in d.claim(9)] == [id_of(3)]
    sentence, facts = explain(d.txn, id_of(2), d.now_ms, Workers(d.txn))
    assert "upgrade" in sentence
    assert facts["has_worker"] is False
    d.open_session(b"n" * 16, types=("echo", Feature.INPUTS))
    d.submit(4, 5)
    _sentence, facts = explain(d.txn, id_of(5), d.now_ms, Workers(d.txn))
    assert (facts["has_worker"], facts["ahead"]) == (True, 2)
    assert [id for id, _fence in d.claim(9, session=b"n" * 16)] == [id_of(2), id_of(4), id_of(5)]


def test_members_are_retained_until_results_are_consumed() -> None:
    d = Driver()
    fan_in(d, 2)
    for id, fence in d.claim(2):
        d.complete(id, fence)
    for _ in range(3):
        d.now_ms += 2 * DAY_MS
        for kind in (Timer.RETENTION, Timer.KEPT, Timer.RESULT_TTL, Timer.GROUP_KEPT):
            d.advance(kind)
    assert d.execute(c.Purge(d.new_operation_id(), [id_of(1), GROUP]))[0][1][0] == "INVALID_STATE"
    grant = claim_grant(d)
    assert [row[4] for row in grant[GRANT_INPUTS][1]] == [b"r", b"r"]
    d.complete(id_of(50), grant[3])
    d.now_ms += 2 * DAY_MS
    for kind in (Timer.RETENTION, Timer.KEPT, Timer.GROUP_KEPT):
        d.advance(kind)
    assert d.machine.task_counts["completed"] == 0


def test_every_unsuccessful_parent_has_an_error() -> None:
    """The handler raises no error if its task crashes, misses its deadline, expires or is cancelled."""
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, deadline_ms=5_000, delay_ms=60_000)
    d.submit(2, expires_in_ms=5_000, delay_ms=60_000)
    d.submit(3, 4, 5)
    d.execute(c.Cancel([id_of(3)], 0))
    d.submit(6, depends_on=((id_of(3), ON_SUCCESS),))
    ids = [id_of(n) for n in range(1, 7)]
    consumer = Spec(
        id_of(9), "echo", b"", depends_on=tuple((id, ON_DONE) for id in ids), inputs=tuple((id, "") for id in ids)
    )
    d.execute(c.Submit([encode(consumer)]))
    while running := d.claim(2):
        for id, fence in running:
            if id == id_of(5):
                d.fail(id, fence, permanent=True)
            else:
                d.execute(c.LeasesExpire([[id, fence]]))
    d.now_ms += 6_000
    d.advance(Timer.DEADLINE)
    d.advance(Timer.EXPIRES)
    _names, rows, _cursor = claim_grant(d)[GRANT_INPUTS]
    kinds = ["DeadlinePassed", "TaskExpired", "TaskCancelled", "WorkerLost", "E", "TaskCancelled"]
    assert [row[5][0] for row in rows] == kinds  # The last error is the cause of the skip.
    assert [d.view(n)["error"][0] for n in range(1, 6)] == kinds[:5]
    assert d.view(6)["error"][0] == "TaskSkipped"
    results = {name: Filter(error=name) for name in ("WorkerLost", "E")}
    for name, n in (("WorkerLost", 4), ("E", 5)):
        tasks, _cursor = queries.list_tasks(d.txn, {"error": name}, 10, None)
        assert [task["id"] for task in tasks] == [id_of(n)], name
        job = d.execute(c.JobBegin(d.new_operation_id(), 0, results[name].to_command(), None, 0))
        d.execute(c.JobStep(job["operation"], 100))
        assert d.state(n) == "pending"


def test_group_input_is_marked_as_group() -> None:
    """A parameter without a marker also receives a list, even if the group has one member."""
    for on, mark in ((ON_SUCCESS, "*"), (ON_DONE, "+")):
        d = Driver()
        d.open_session(types=("echo", Feature.INPUTS))
        consumer = Spec(id_of(50), "echo", b"", depends_on=((GROUP, on),), inputs=((GROUP, "numbers"),))
        d.execute(
            c.SubmitGroups(
                [encode(Spec(id_of(1), "echo", b"")), encode(consumer)], [[GROUP, "g", None, [id_of(1)], []]]
            )
        )
        ((id, fence),) = d.claim()
        d.complete(id, fence)
        assert claim_grant(d)[GRANT_INPUTS][0] == [f"{mark}numbers"]


@pytest.mark.parametrize("page_rows", [1, 2, 3])
def test_pages_resume_inside_nested_groups(monkeypatch: pytest.MonkeyPatch, page_rows: int) -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    members = {102: [3, 4], 101: [2, 102, 5], 100: [1, 101, 6]}
    groups = [[id_of(n), "g", None, list(map(id_of, numbers)), []] for n, numbers in members.items()]
    d.execute(c.SubmitGroups([encode(Spec(id_of(n), "echo", b"")) for n in range(1, 7)], groups))
    d.submit(50, depends_on=((GROUP, ON_SUCCESS),), inputs=((GROUP, "*numbers"),))
    for id, fence in d.claim(6):
        d.complete(id, fence)
    monkeypatch.setattr(limits, "INPUTS_MAX", page_rows)
    grant = claim_grant(d)
    _names, rows, cursor = grant[GRANT_INPUTS]
    while cursor is not None and len(rows) < 20:
        page, cursor = queries.read_more_inputs(d.txn, id_of(50), grant[3], cursor)
        rows += page
    assert [int.from_bytes(row[1]) for row in rows] == [1, 101, 2, 102, 3, 4, 5, 6]
