"""Pages and job slices do a bounded amount of work, however large their tasks are."""

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.auth.permissions import QueueScope
from tq.broker.leader.services.incremental import next_job_step
from tq.model.enums import JOB_CANCEL, JOB_PURGE, PART_HISTORY, PART_RESULT
from tq.model.task_spec import ON_SUCCESS, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.statemachine.views.job_views import dry_run
from tq.statemachine.views.listing import list_visible_tasks

GROUP = b"g" * 16
NEEDLE = {"payload": "needle"}


def submit_group(driver, count, payload=b""):
    specs = [encode(Spec(id_of(n), "echo", payload)) for n in range(count)]
    driver.execute(c.SubmitGroups(specs, [[GROUP, "g", None, list(map(id_of, range(count))), []]], None))


def member_pages(driver, parts):
    pages, cursor = [], None
    while not pages or cursor is not None:
        page, cursor = queries.group_members(driver.txn, GROUP, parts, 1_000, cursor)
        pages.append([member["id"] for member in page])
    return pages


@pytest.mark.parametrize("parts", [PART_RESULT, PART_HISTORY])
def test_long_tracebacks_shorten_a_page_of_members(parts):
    driver = Driver()
    driver.open_session()
    submit_group(driver, 150)
    for id, fence in driver.claim(150):
        driver.fail(id, fence, permanent=True, error=["ValueError", "bad", "x" * 60_000])
    pages = member_pages(driver, parts)
    assert max(map(len, pages)) <= limits.LIST_READ_BYTES_MAX // 60_000 + 1
    assert [id for page in pages for id in page] == list(map(id_of, range(150)))


def test_large_payloads_shorten_a_page_of_members_that_omits_them():
    driver = Driver()
    submit_group(driver, 6, bytes(limits.MIB))
    assert list(map(len, member_pages(driver, 0))) == [4, 2]


@pytest.fixture
def dependent_tasks():
    """Create 30 tasks with 1,000 parents each. A task in another queue precedes each of them."""
    driver = Driver()
    driver.submit(*range(1_000))
    edges = tuple((id_of(n), ON_SUCCESS) for n in range(1_000))
    for n in range(2_000, 2_060, 2):
        driver.submit(n, depends_on=edges, queue="shop")
        driver.submit(n - 1, queue="hidden")
    return driver


def test_many_dependencies_shorten_a_page_of_tasks(dependent_tasks):
    listed, cursor = [], None
    while not listed or cursor is not None:
        page, cursor = queries.list_tasks(dependent_tasks.txn, {"queue": "shop"}, 1_000, cursor)
        assert sum(len(task["depends_on"]) for task in page) <= 10_000
        listed += page
    assert [task["id"] for task in listed] == list(map(id_of, range(2_058, 1_999, -2)))


def test_dependencies_add_up_over_the_pieces_of_a_restricted_list(dependent_tasks, monkeypatch):
    monkeypatch.setattr(limits, "LIST_HEADERS_MAX", 18)  # every piece ends at a hidden task
    pieces = list_visible_tasks(lambda: dependent_tasks.txn, {}, 1_000, None, QueueScope(("shop",)))
    with pytest.raises(StopIteration) as end:  # noqa: PT012 - the generator returns the page
        while True:
            next(pieces)
    page, cursor = end.value.value
    assert 1 < len(page) <= 10
    assert cursor is not None


def large_tasks(verb, count, payload_bytes):
    """Create tasks that the bulk operation ``verb`` applies to. The odd-numbered payloads contain ``NEEDLE``."""
    driver = Driver()
    for n in range(count):
        driver.execute(c.Submit([encode(Spec(id_of(n), "t", bytes(payload_bytes) + b"needle" * (n % 2)))], False))
    if verb == JOB_PURGE:
        driver.execute(c.Cancel(list(map(id_of, range(count))), 0))
    return driver


@pytest.mark.parametrize("verb", [JOB_CANCEL, JOB_PURGE])
def test_a_dry_run_searches_one_large_payload_per_page(verb):
    driver = large_tasks(verb, 8, limits.MIB)
    pages = list(dry_run(driver.txn, verb, Filter.from_map(NEEDLE), driver.now_ms))
    assert sorted(task.id for page in pages for task in page) == list(map(id_of, (1, 3, 5, 7)))
    assert list(map(len, pages)).count(0) >= 4  # A payload can take more than one page.


def test_a_dry_run_skips_tasks_that_are_purged_between_its_pages():
    driver = large_tasks(JOB_PURGE, 4, limits.MIB)
    pages = dry_run(driver.txn, JOB_PURGE, Filter.from_map(NEEDLE), driver.now_ms)
    assert next(pages) == []
    driver.execute(c.Purge(driver.new_operation_id(), [id_of(1), id_of(2)]))
    assert [task.id for page in pages for task in page] == [id_of(3)]


@pytest.mark.parametrize("verb", [JOB_CANCEL, JOB_PURGE])
def test_a_job_searches_large_payloads_in_short_slices(verb):
    driver = large_tasks(verb, 100, limits.MIB // 4)
    status = driver.execute(c.JobBegin(driver.new_operation_id(), verb, Filter.from_map(NEEDLE).to_command(), by="ana"))
    while (step := next_job_step(driver.txn)) is not None:
        scanned, status = status["looked"], driver.execute(step)
        assert status["looked"] - scanned <= 24
    assert (status["done"], status["looked"], status["end"]) == (50, 100, "finished")
