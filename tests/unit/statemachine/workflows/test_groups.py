"""Large groups and the limits on groups.

The scripts tests/simulation/statemachine/scripts/groups*.txt cover the rules, which are also compared with a naive
model.
"""

from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, CountingTxn, Driver, id_of
from tq import limits
from tq.errors import from_wire
from tq.model.enums import Feature, Outcome, State, SubmitOutcome
from tq.model.positions import GRANT_INPUTS
from tq.model.task_spec import ON_DONE, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.attempts import claim, report
from tq.statemachine.commands import Timer
from tq.statemachine.tasks import submit
from tq.statemachine.views import queries
from tq.statemachine.workflows import group

GROUP, OTHER = b"g" * 16, b"o" * 16


def specs(numbers: range, **fields: Any) -> list[bytes]:
    return [encode(Spec(id=id_of(n), **{"type": "echo", "payload": b"", **fields})) for n in numbers]


def build_group(d: Driver, id: bytes, numbers: range) -> None:
    """Create a closed group of these tasks in several submissions."""
    for first in numbers[::1_000]:
        part = range(first, min(first + 1_000, numbers.stop))
        row = [id, "many" if first == numbers.start else None, 60_000, list(map(id_of, part)), []]
        items, groups = d.execute(c.SubmitGroups(specs(part), [row], None))
        assert set(items) == {0}
        assert groups[0][3] is None
    d.execute(c.SubmitGroups([], [[id, None, None, [], []]], None))


def counts(d: Driver, id: bytes = GROUP) -> dict[str, int]:
    members: dict[str, int] = queries.get_task(d.txn, id, 0)["members"]
    return members


@pytest.mark.parametrize("options", [{}, {"timeout_ms": 60_000}])
@pytest.mark.parametrize("last_outcome", [(Outcome.COMPLETE, ["t", b""]), (Outcome.RELEASE, None)])
def test_members_agree_on_bulk_and_general_paths(options, last_outcome, monkeypatch) -> None:
    def run() -> list[object]:
        d = Driver()
        d.open_session()
        row = [GROUP, "many", None, [id_of(1), id_of(3)], [id_of(2)]]
        submitted = d.apply(c.SubmitGroups(specs(range(4), **options), [row], None)), d.digest()
        claimed = d.apply(c.Claim(SESSION, 1, [], 4)), d.digest()
        items = [[id, fence, Outcome.COMPLETE, ["t", b"r"]] for id, fence, _session in claimed[0].granted]
        items[-1][2:] = last_outcome
        return [submitted, claimed, d.apply(c.Report(SESSION, items, 5)), d.digest()]

    bulk = run()
    monkeypatch.setattr(submit, "_match_templates", lambda *_args: None)
    for module in (claim, report):
        monkeypatch.setattr(module, "_parse_header_class", lambda *_args: None)
    assert bulk == run()


def test_group_operations_run_in_slices() -> None:
    d = Driver()
    build_group(d, GROUP, range(2_200))
    assert d.execute(c.Cancel([GROUP], 0)) == [[State.RUNNING, None]]
    done = [counts(d)["cancelled"]]
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
        done.append(counts(d)["cancelled"])
    assert done[-1] == 2_200
    steps = [late - early for early, late in zip([0, *done], done, strict=False)]
    assert max(steps) <= limits.DEPENDENTS_SLICE // limits.GROUP_WORK_COST
    assert queries.get_task(d.txn, GROUP, 0)["state"] == "cancelled"
    d.execute(c.Retry(b"o" * 16, [GROUP]))
    assert counts(d)["pending"] == limits.DEPENDENTS_SLICE // limits.RESTART_COST


@pytest.mark.parametrize("failed", [0, 1_999])
def test_retried_group_resumes_immediately(failed: int) -> None:
    """A caller that waits for the group or its dependents must not receive the previous final state."""
    d = Driver()
    d.open_session()
    build_group(d, GROUP, range(2_000))
    d.submit(9_000, type="total", depends_on=((GROUP, 0),))
    for _ in range(2):
        grants = dict(d.claim(1_000))
        if id_of(failed) in grants:
            d.fail(id_of(failed), grants.pop(id_of(failed)), permanent=True)
        d.execute(c.Report(SESSION, [[id, fence, int(Outcome.COMPLETE), ["", b""]] for id, fence in grants.items()], 0))
    assert [queries.get_task(d.txn, id, 0)["state"] for id in (GROUP, id_of(9_000))] == ["dead", "skipped"]
    assert d.execute(c.Retry(b"r" * 16, [GROUP], 0)) == [[State.RUNNING, None]]
    assert [queries.get_task(d.txn, id, 0)["state"] for id in (GROUP, id_of(9_000))] == ["running", "waiting"]
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    done = [[id, fence, int(Outcome.COMPLETE), ["", b""]] for id, fence in d.claim(1_000)]
    d.execute(c.Report(SESSION, done, 0))
    assert [queries.get_task(d.txn, id, 0)["state"] for id in (GROUP, id_of(9_000))] == ["completed", "pending"]


def test_large_group_does_not_block_other_work() -> None:
    """Other groups and the dependents of finished tasks must still make progress."""
    d = Driver()
    d.open_session()
    build_group(d, GROUP, range(3_000))
    build_group(d, OTHER, range(5_000, 5_010))
    d.execute(c.Cancel([GROUP], 0))
    d.execute(c.Cancel([OTHER], 0))
    d.execute(c.DependentsStep())
    assert counts(d, OTHER)["cancelled"] == 10
    assert counts(d)["pending"] > 500
    d.submit(9_000, type="first")
    d.submit(9_001, depends_on=((id_of(9_000), 2),))
    d.execute(c.Cancel([id_of(9_000)], 0))
    assert queries.get_task(d.txn, id_of(9_001), 0)["state"] == "pending"
    assert counts(d)["pending"]


def test_large_group_ends_with_last_member_and_is_purged_whole() -> None:
    d = Driver()
    d.open_session()
    build_group(d, GROUP, range(2_000))
    d.submit(9_000, type="total", depends_on=((GROUP, 0),))
    for _ in range(2):
        assert queries.get_task(d.txn, id_of(9_000), 0)["state"] == "waiting"
        done = [[id, fence, int(Outcome.COMPLETE), ["", b""]] for id, fence in d.claim(1_000)]
        d.execute(c.Report(SESSION, done, 0))
    assert queries.get_task(d.txn, id_of(9_000), 0)["state"] == "pending"
    assert d.execute(c.Purge(b"p" * 16, [GROUP])) == [[State.COMPLETED, None]]
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    assert group.read(d.txn, GROUP) is None
    assert queries.count_tasks(d.txn)["completed"] == 0
    assert not group.read_members(d.txn, GROUP, b"", 10)


def test_pages_of_members_are_in_the_order_of_submission() -> None:
    d = Driver()
    build_group(d, GROUP, range(25))
    views, cursor = queries.group_members(d.txn, GROUP, 0, 10, None)
    while cursor is not None:
        page, cursor = queries.group_members(d.txn, GROUP, 0, 10, cursor)
        views += page
    assert [task["id"] for task in views] == list(map(id_of, range(25)))


@pytest.mark.parametrize(
    ("name", "bound", "reason"),
    [
        ("GROUP_MEMBERS_MAX", 1, "at most 1 members"),
        ("GROUP_DEPTH_MAX", 1, "at most 1 levels"),
        ("GROUP_QUEUES_MAX", 1, "at most 1 different queues"),
    ],
)
def test_bounds(monkeypatch: pytest.MonkeyPatch, name: str, bound: int, reason: str) -> None:
    monkeypatch.setattr(limits, name, bound)
    d = Driver()
    tasks = [*specs(range(1)), *specs(range(1, 2), queue="other")]
    rows = [[GROUP, "outer", None, [id_of(0), OTHER], []], [OTHER, "inner", None, [id_of(1)], []]]
    _, groups = d.execute(c.SubmitGroups(tasks, rows, None))
    assert reason in next(from_wire(item[3]).message for item in groups if item[0] == SubmitOutcome.INVALID)
    assert sum(queries.count_tasks(d.txn).values()) == 0, "nothing is kept of it"


def test_a_task_cannot_have_the_id_of_a_group() -> None:
    d = Driver()
    build_group(d, GROUP, range(1))
    (item,) = d.execute(c.Submit([encode(Spec(id=GROUP, type="echo", payload=b""))]))
    assert from_wire(item[3]).code == "CONFLICT"
    d.submit(5)
    _, (rejected,) = d.execute(c.SubmitGroups([], [[id_of(5), "g", None, [], []]], None))
    assert from_wire(rejected[3]).code == "CONFLICT"


def test_a_running_member_adds_to_its_own_group() -> None:
    """The member does not need the group's ID, and does not close the group. It can add members only while it is
    running.
    """
    d = Driver()
    d.open_session()
    d.execute(c.SubmitGroups(specs(range(1)), [[GROUP, "many", 60_000, [id_of(0)], []]], None))
    d.submit(5)
    (own, other) = d.claim(2)

    def add(n: int, by: tuple[bytes, int]) -> Any:
        _, (item,) = d.execute(c.SubmitGroups(specs(range(n, n + 1)), [[by[0], None, None, [id_of(n)], []]], list(by)))
        return from_wire(item[3]).message if item[3] else item[2]

    assert add(1, own) == GROUP
    assert queries.get_task(d.txn, GROUP, 0)["open"] is True
    assert "not in a group" in add(2, other)
    d.complete(*own)
    assert "no longer running" in add(2, own)
    assert add(1, own) == GROUP, "what was sent again was done"


@pytest.mark.parametrize("end", ["completed", "dead", None])
def test_later_members_may_share_dependencies_with_earlier_ones(end: str | None) -> None:
    """The dependency's current state does not matter. Other dependencies are rejected if they could be waiting for the
    group.
    """
    d = Driver()
    d.open_session()
    d.submit(1)
    d.execute(c.Submit(specs(range(2, 4), depends_on=((id_of(1), 0),))))

    def add(n: int, parent: int, name: str | None = None) -> Any:
        spec = specs(range(n, n + 1), depends_on=((id_of(parent), 0),))
        _, (item,) = d.execute(c.SubmitGroups(spec, [[GROUP, name, 60_000, [id_of(n)], []]], None))
        return None if item[3] is None else from_wire(item[3]).message

    assert add(4, 2, "many") is None
    if end is not None:
        d.complete(*d.claim(1)[0])
        parent = d.claim(1)[0]
        _ = d.complete(*parent) if end == "completed" else d.fail(*parent, permanent=True)
        assert d.state(2) == end
    assert add(5, 2) is None
    assert "deadlock" in add(6, 3)


def member_states(d: Driver, group_id: bytes) -> list[tuple[bytes, str]]:
    views, _cursor = queries.group_members(d.txn, group_id, 0, 100, None)
    return [(task["id"], task["state"]) for task in views]


def received_inputs(d: Driver, consumer: int) -> list[tuple[bytes, str]]:
    """Run a new task that takes the group's results, and return the inputs that it received."""
    consumer_session = b"taking".ljust(16, b"-")
    d.open_session(consumer_session, types=("taker", Feature.INPUTS))
    spec = Spec(id_of(consumer), "taker", b"", depends_on=((GROUP, ON_DONE),), inputs=((GROUP, ""),))
    d.execute(c.Submit([encode(spec)]))
    (grant,) = queries.attach_inputs(d.txn, d.execute(c.Claim(consumer_session, d.index, [], 1)))
    d.complete(id_of(consumer), grant[3])
    return [(row[1], row[2]) for row in grant[GRANT_INPUTS][1]]


def test_each_call_has_a_position() -> None:
    """This includes calls that were deduplicated into one task, and tasks that were replaced or purged."""
    d = Driver()
    d.open_session()
    duplicates = [Spec(id_of(n), "echo", b"", unique=("same", 1)) for n in (1, 2)]
    late = [Spec(id_of(n), "echo", b"", debounce=("key", 1_000, 0)) for n in (3, 4)]
    calls = [duplicates[0], late[0], Spec(id_of(5), "echo", b""), duplicates[1], late[1]]
    make = c.SubmitGroups([encode(spec) for spec in calls], [[GROUP, "g", 60_000, [spec.id for spec in calls], []]])
    d.execute(make)
    d.execute(make)  # Repeating the command adds no members.
    grow = c.SubmitGroups(
        [encode(Spec(id_of(6), "echo", b"", unique=("same", 1)))], [[GROUP, None, None, [id_of(6)], []]]
    )
    for _ in range(2):
        assert d.execute(grow)[0][0][2] == id_of(1)
    d.now_ms += 1_000
    d.advance(Timer.DUE)
    for id, fence in d.claim(9):
        d.complete(id, fence)
    positions = [(id_of(n), "completed") for n in (1, 4, 5, 1, 4, 1)]
    assert member_states(d, GROUP) == positions
    assert received_inputs(d, 50) == positions
    d.execute(c.Purge(d.new_operation_id(), [id_of(5), id_of(1)]))
    assert member_states(d, GROUP) == [
        (id, "purged" if id in (id_of(5), id_of(1)) else state) for id, state in positions
    ]
    d.execute(c.Purge(d.new_operation_id(), [GROUP]))
    assert group.read(d.txn, GROUP) is None
    assert not group.read_members(d.txn, GROUP, b"", 10)


def test_rejection_reports_root_cause() -> None:
    """One task already belongs to another group, so this group and its dependents are rejected."""
    d = Driver()
    duplicates = [Spec(id_of(n), "echo", b"", unique=("logo", 1)) for n in (1, 2)]
    d.execute(c.SubmitGroups([encode(duplicates[0])], [[GROUP, "a", None, [id_of(1)], []]]))
    second = id_of(200)
    page = Spec(id_of(3), "page", b"", depends_on=((second, 0),))
    mail = Spec(id_of(4), "mail", b"", depends_on=((id_of(3), 0),))
    outer = id_of(201)
    rows = [[second, "b", None, [id_of(2)], []], [outer, "c", None, [id_of(4)], []]]
    tasks, groups = d.execute(c.SubmitGroups([encode(page), encode(mail), encode(duplicates[1])], rows))
    assert [item[0] for item in [*tasks, *groups]] == [
        *[SubmitOutcome.NOT_DONE] * 3,
        SubmitOutcome.CONFLICT,
        SubmitOutcome.NOT_DONE,
    ]
    assert "another group" in from_wire(groups[0][3]).message
    alone = [
        Spec(id_of(5), "echo", b"", depends_on=((id_of(99), 0),)),
        Spec(id_of(6), "echo", b"", depends_on=((id_of(5), 0),)),
    ]
    rejected = [from_wire(item[3]).message for item in d.execute(c.Submit([encode(spec) for spec in reversed(alone)]))]
    assert rejected[1] in rejected[0], "the reason stands in what followed from it, if that is answered, too"


def test_explaining_failed_group_scans_members_once() -> None:
    """The group that caused the members to be skipped must not be scanned again for each member."""
    size = 300
    d = Driver()
    d.open_session(types=("first",))
    first, second = id_of(5_000), id_of(5_001)
    for id, start, options in ((first, 1, {}), (second, 1_001, {"type": "second", "depends_on": ((first, 0),)})):
        specs = [Spec(id_of(start + n), **{"type": "first", "payload": b"", **options}) for n in range(size)]
        d.execute(c.SubmitGroups([encode(spec) for spec in specs], [[id, "g", None, [spec.id for spec in specs], []]]))
    consumer = Spec(id_of(9_000), "taker", b"", depends_on=((second, ON_DONE),), inputs=((second, "all"),))
    d.execute(c.Submit([encode(consumer)]))
    *done, (last, fence) = d.claim(size)
    d.execute(c.Report(SESSION, [[id, task_fence, int(Outcome.COMPLETE), ["", b""]] for id, task_fence in done], 0))
    d.fail(last, fence, permanent=True)
    consumer_session = b"taking".ljust(16, b"-")
    d.open_session(consumer_session, types=("taker", Feature.INPUTS))
    grants = d.execute(c.Claim(consumer_session, d.index, [], 1))
    for read in (
        lambda txn: explain(txn, second, d.now_ms, None)[1]["failed_members"],
        lambda txn: [[row[1], row[2]] for row in queries.attach_inputs(txn, grants)[0][GRANT_INPUTS][1]],
    ):
        txn = CountingTxn(d.txn)
        assert set(map(tuple, read(txn))) == {(last, "dead")}
        assert txn.reads < 20 * size


def test_retry_reaches_the_members_beyond_the_read_budget() -> None:
    d, group_id, ids = Driver(), id_of(100), [id_of(n) for n in (1, 2, 3)]
    d.execute(c.SubmitGroups([], [[group_id, "g", 60_000, [], []]]))
    for id in ids:
        large = encode(Spec(id, "echo", bytes(limits.SLICE_BYTES_MAX)))
        d.execute(c.SubmitGroups([large], [[group_id, None, None if id == ids[-1] else 60_000, [id], []]]))
    d.execute(c.Cancel([group_id], 0))
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    d.execute(c.Retry(d.new_operation_id(), [group_id]))
    assert d.state(3) == "cancelled"
    for _ in ids:
        d.execute(c.DependentsStep())
    assert [d.state(n) for n in (1, 2, 3)] == ["pending"] * 3


# ---- Group members ----
# Group members whose failure a group tolerates, and the member that is reported as the cause of a failure.

GROUP = b"g" * 16


def submit_group(d: Driver, *specs: Spec, steps: tuple[int, ...] = ()) -> None:
    ids = [spec.id for spec in specs]
    members = [id for id in ids if id not in map(id_of, steps)]
    row = [GROUP, "all", None, members, list(map(id_of, steps))]
    items, groups = d.execute(c.SubmitGroups(list(map(encode, specs)), [row], None))
    assert [item[3] for item in (*items, *groups) if item] == [None] * len(list(filter(None, (*items, *groups))))


def state(d: Driver) -> str:
    group_state: str = queries.get_task(d.txn, GROUP, 0)["state"]
    return group_state


def test_replaced_member_counts_as_unneeded() -> None:
    d = Driver()
    d.open_session()
    submit_group(d, Spec(id_of(1), "echo", b"", debounce=("k", 1_000, 0)), Spec(id_of(2), "echo", b""))
    other = encode(Spec(id_of(3), "echo", b"", debounce=("k", 1_000, 0)))
    # Task 3 joins another group, so it cannot replace task 1 in this one.
    d.execute(c.SubmitGroups([other], [[b"h" * 16, "other", None, [id_of(3)], []]]))
    members = queries.get_task(d.txn, GROUP, 0)["members"]
    assert (d.state(1), members["unneeded"], members["failed"]) == ("cancelled", 1, 0)
    ((id, fence),) = d.claim()
    d.fail(id, fence, permanent=True)
    assert state(d) == "dead"
    d.execute(c.Retry(d.new_operation_id(), [GROUP], 0))
    assert (d.state(1), d.state(2)) == ("cancelled", "pending")
    d.complete(*d.claim()[0])
    assert state(d) == "completed"


def test_failed_member_is_reported_instead_of_skipped_one() -> None:
    d = Driver()
    d.open_session()
    d.submit(9, type="other")
    parents = {1: id_of(2), 3: id_of(9)}
    specs = [Spec(id_of(n), "echo", b"", depends_on=((parents[n], 0),) if n in parents else ()) for n in (1, 2, 3)]
    submit_group(d, *specs, steps=(2,))
    d.execute(c.Cancel([id_of(9)], 0))
    d.fail(*d.claim()[0], permanent=True)
    sentence, facts = explain(d.txn, GROUP, d.now_ms, None)
    assert id_of(2).hex() in sentence
    assert facts["failed_members"] == [[id_of(2), "dead"], [id_of(9), "cancelled"]]
