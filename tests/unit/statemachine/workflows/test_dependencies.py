"""Dependency graphs that are too large for the simulation scripts: work in slices, and explanations between slices."""

import random
import re
from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import ON_DONE, ON_FAILURE, ON_SUCCESS, Spec, encode
from tq.statemachine.commands import Cancel, DependentsStep, Purge, Retry, Submit
from tq.statemachine.tasks.submitted_dependencies import sort_topologically
from tq.statemachine.views import queries
from tq.statemachine.workflows import dependency_edges


def child(number: int, *parents: int, on: int = ON_SUCCESS, **more: Any) -> bytes:
    depends_on = tuple(sorted((id_of(parent), on) for parent in parents))
    return encode(Spec(id_of(number), "echo", b"", depends_on=depends_on, **more))


def settle(d: Driver) -> int:
    """Apply entries until all dependents are updated, and return the number of entries."""
    steps = 0
    while dependency_edges.has_workflow_work(d.txn):
        d.execute(DependentsStep())
        steps += 1
    return steps


def test_children_are_notified_in_ordered_slices() -> None:
    d = Driver()
    d.submit(1)
    for start in range(2, 2_502, 500):
        d.execute(Submit([child(number, 1) for number in range(start, start + 500)]))
    d.execute(Cancel([id_of(1)], 0))
    assert d.machine.task_counts["skipped"] == limits.DEPENDENTS_SLICE
    explanation, facts = explain(d.txn, id_of(1_102), d.now_ms, None)
    assert (facts["state"], facts["waits_for"], facts["ahead"]) == ("waiting", [], 100)
    assert "100 ahead" in explanation

    d.execute(Cancel([id_of(1_102)], 0))  # The task can still be cancelled.
    # The failure still counts until the retry has cascaded to the skipped tasks.
    d.execute(Retry(b"o" * 16, [id_of(1)]))
    assert settle(d) == (1_500 + 2_499 * limits.RESTART_COST) // limits.DEPENDENTS_SLICE
    assert {name: n for name, n in d.machine.task_counts.items() if n} == {
        "cancelled": 1,
        "pending": 1,
        "waiting": 2_499,
    }


def test_slice_size_does_not_affect_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(5)
    batch = [
        child(
            n, *rng.sample(range(1, n), min(n - 1, rng.randrange(4))), on=rng.choice([ON_SUCCESS, ON_FAILURE, ON_DONE])
        )
        for n in range(1, 200)
    ]
    ends = []
    for size in (1_000, 1, 7):
        monkeypatch.setattr(limits, "DEPENDENTS_SLICE", size)
        d = Driver()
        d.execute(Submit(batch))
        d.execute(Cancel([id_of(1), id_of(3)], 0))
        settle(d)
        d.execute(Retry(b"o" * 16, [id_of(1)]))
        settle(d)
        ends.append([queries.get_task(d.txn, id_of(n), 0)["state"] for n in range(1, 200)])
    assert ends[0] == ends[1] == ends[2]
    assert {"skipped", "waiting", "pending"} <= set(ends[0])


def test_a_chain_of_ten_thousand_is_skipped_in_as_many_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    d = Driver()
    d.submit(1)
    for start in range(2, 10_002, 1_000):
        d.execute(Submit([child(number, number - 1) for number in range(start, start + 1_000)]))
    d.execute(Cancel([id_of(1)], 0))
    assert settle(d) <= 2 * 10_000 // limits.DEPENDENTS_SLICE
    assert d.machine.task_counts["skipped"] == 10_000


def test_too_many_edges_in_a_request_are_rejected() -> None:
    d = Driver()
    d.execute(Submit([encode(Spec(id_of(n), "echo", b"")) for n in range(1, 1_001)]))
    batch = [child(5_000 + n, *range(1, 1_001)) for n in range(11)]
    responses = d.execute(Submit(batch))
    assert [item[0] for item in responses] == [SubmitOutcome.CREATED] * 10 + [SubmitOutcome.INVALID]
    assert "10,000 dependencies" in responses[-1][3][1]


def test_cycle_error_lists_its_tasks() -> None:
    (first, *_) = Driver().execute(Submit([child(1, 2), child(2, 3), child(3, 1)]))
    cycle = " → ".join(id_of(n).hex() for n in (1, 2, 3, 1))
    assert first[3][1].endswith(f"cycle: {cycle}")


def test_batch_is_sorted_by_dependencies() -> None:
    a, b, c, d, e = (bytes((n,)) for n in b"abcde")
    assert sort_topologically({a: [c], b: [], c: [e], d: [d]}) == ([c, a, b, d], {d: [d]})
    assert sort_topologically({a: [b], b: [a], c: [a]}) == ([b, a, c], {a: [a, b], b: [a, b]})
    assert sort_topologically({a: [b], b: [c, d], c: [b], d: [a]})[1].keys() == {a, b, c, d}, (
        "in a circle by way of one that is in another"
    )


def test_explain_describes_dependencies() -> None:
    d = Driver()
    d.submit(1)
    d.execute(Submit([child(2, 1), child(3, 1, 2), child(4, 3, on=ON_FAILURE)]))
    one, two = id_of(1).hex(), id_of(2).hex()

    def explanation(number: int) -> str:
        return explain(d.txn, id_of(number), d.now_ms, None)[0]

    assert f"{one} to succeed" in explanation(2)
    assert explanation(3) == f"{explanation(2)}, and for 1 more"
    d.execute(Cancel([id_of(2)], 0))
    assert re.fullmatch(f"skipped: .*{two} to succeed.*cancelled; retry.*", explanation(3))
    assert d.state(4) == "pending"
    d.execute(Purge(b"o" * 16, [id_of(2), id_of(3)]))
    assert queries.get_task(d.txn, id_of(4), 0)["depends_on"] == [[id_of(3), "failure"]]
