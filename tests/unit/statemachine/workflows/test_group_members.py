"""Group members whose failure a group tolerates, and the member that is reported as the cause of a failure."""

from tests.support.explanations import explain
from tests.unit.statemachine.driver import Driver, id_of
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.views import queries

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
