"""The requests and dependencies with which a workflow is submitted."""

from functools import reduce
from uuid import UUID

import pytest

from tests.unit.app.shop import Shop
from tq import After, Workflow, group, limits
from tq.calls import submit

FIRST = UUID("0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")


@pytest.mark.parametrize(
    ("dependency", "broken", "state"),
    [
        (str(FIRST), set(), "completed"),
        (FIRST, {"first"}, "skipped"),
        (After(FIRST.hex, "done"), {"first"}, "completed"),
    ],
)
def test_step_after_a_tolerant_group_may_depend_on_the_step_before_it(dependency, broken, state):
    with Shop().running() as shop:
        shop.broken = broken
        members, last = group([shop.call("member")], failed="skip"), shop.call("last", depends_on=[dependency])
        handle = shop.call("first", id=str(FIRST)).then(members).then(last).submit()
        shop.broker.run_until_done()
        assert handle.status().state == state


@pytest.mark.parametrize("combine", [group, lambda calls: reduce(Workflow.then, calls)], ids=["group", "chain"])
@pytest.mark.parametrize("sizes", [(3000, 4000, 6000), (7000, 7000, 7000), (5970, 5970)], ids=str)
def test_valid_payloads_are_split_into_requests_that_fit(monkeypatch, combine, sizes):
    monkeypatch.setattr(submit, "BATCH_BYTES_MAX", 8000)
    monkeypatch.setattr(limits, "BATCH_BYTES_MAX", 12_000)
    with Shop().running() as shop:
        handle = combine([shop.work.task("x" * size, 0) for size in sizes]).submit()
        assert handle.progress().total == len(sizes)
