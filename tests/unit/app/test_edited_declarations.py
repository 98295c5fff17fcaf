"""A deploy that edits a task's declaration does not change the outcome of a submission."""

import pytest

from tests.unit.app.edited_declarations import EDITS, FORMS, declare
from tq import Conflict, NotFound, Priority
from tq.testing import memory_broker


def submit_across_deploy(old, new, first, repeat, *, has_new_workers=False):
    """Return the IDs of the old app's submission, and those of the new app's repeat."""
    (old_app, old_task), (new_app, new_task) = declare(old), declare(new)
    with memory_broker() as broker:
        broker.use(old_app)
        broker.use(new_app)
        broker.worker(new_app if has_new_workers else old_app)
        broker.advance(1)
        return [handle.id for handle in first(old_task)], [handle.id for handle in repeat(new_task)]


def keyed(order=1, **options):
    return lambda task: [task.options(idempotency_key="k", **options).submit(order)]


@pytest.mark.parametrize("has_new_workers", [False, True])
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("form", FORMS)
def test_repeat_after_an_edited_policy_is_a_duplicate(form, edit, has_new_workers):
    first, repeated = submit_across_deploy(*EDITS[edit], FORMS[form], FORMS[form], has_new_workers=has_new_workers)
    assert repeated == first


@pytest.mark.parametrize("edit", EDITS)
def test_repeat_of_a_purged_task_compares_only_the_request(edit):
    (old_app, old_task), (new_app, new_task) = map(declare, EDITS[edit])
    with memory_broker() as broker:
        broker.run(old_app)
        broker.use(new_app)
        (first,) = keyed()(old_task)
        broker.advance(36 * 3600)
        with pytest.raises(NotFound):
            first.status()
        assert keyed()(new_task)[0].id == first.id
        with pytest.raises(Conflict):
            keyed(order=2)(new_task)


@pytest.mark.parametrize(
    ("first", "repeat"),
    [
        (keyed(), keyed(order=2)),
        (keyed(timeout=5), keyed(timeout=6)),
        (keyed(), keyed(timeout=5)),
        (keyed(), keyed(delay=5)),
        (keyed(), keyed(priority=Priority.HIGH)),
        (keyed(), keyed(headers={"tenant": "other"})),
    ],
)
def test_another_request_still_conflicts(first, repeat):
    with pytest.raises(Conflict):
        submit_across_deploy(*EDITS["change"], first, repeat)


@pytest.mark.parametrize(("option", "value"), [("unique", "report"), ("expires_in", 5), ("deadline", 5)])
def test_reset_option_stays_reset_although_the_workers_publish_it(option, value):
    (web, task), (worker, _task) = declare({option: value}), declare({option: value})
    with memory_broker() as broker:
        broker.use(web)
        broker.worker(worker).stop()
        handles = [task.options(**{option: None}).submit(order) for order in (1, 2)]
        broker.advance(60)
        broker.worker(worker)
        assert [handle.result(timeout=60) for handle in handles] == [1, 2]
