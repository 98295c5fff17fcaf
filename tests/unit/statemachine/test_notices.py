"""Notices about tasks that end without a worker's verdict."""

from uuid import NAMESPACE_OID, UUID, uuid5

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.model.notices import NOTICE_HEADER, NOTICE_QUEUE
from tq.model.task_spec import Retry
from tq.statemachine import commands as c
from tq.statemachine import key_values
from tq.statemachine.replay_only import NOTICES_FORMAT, PURGE_MARKS_FORMAT
from tq.statemachine.views import queries

ASKS = {"headers": ((NOTICE_HEADER, "1"),)}


@pytest.fixture
def d():
    driver = Driver()
    driver.open_session(SESSION)
    return driver


def list_notices(d):
    while d.advance(c.Timer.HOOK):
        pass
    return queries.list_tasks(d.txn, {"queue": NOTICE_QUEUE}, 100, None)[0]


def noticed(d):
    return sorted(UUID(task["headers"]["tq-hook"]).int for task in list_notices(d))


def test_only_endings_without_a_verdict_get_a_notice(d):
    d.submit(1, 2, 3, 4, retry=Retry(1), **ASKS)
    completed, failed, failed_while_cancelling, exhausted = d.claim(4)
    d.submit(5, **ASKS)
    d.submit(6, expires_in_ms=5, **ASKS)
    d.submit(7, payload=NOTICE_HEADER.encode())
    d.execute(c.Cancel([id_of(3), id_of(5), id_of(7)], 1_000))
    d.complete(*completed)
    d.fail(*failed, permanent=True)
    d.fail(*failed_while_cancelling, permanent=True)
    d.fail(*exhausted)
    d.now_ms += 5
    d.advance(c.Timer.EXPIRES)
    assert noticed(d) == [4, 5, 6]
    assert d.claim(1) == [], "a worker that does not ask for notices must receive nothing"


def test_specs_beyond_the_read_budget_are_read_later(d):
    for n in range(1, 5):
        d.submit(n, payload=bytes(limits.SLICE_BYTES_MAX), **(ASKS if n % 2 else {}))
    d.execute(c.Cancel([id_of(n) for n in range(1, 5)], 0))
    assert noticed(d) == [1, 3]


def test_unclaimed_notice_expires(d):
    d.submit(1, **ASKS)
    d.execute(c.Cancel([id_of(1)], 0))
    assert [task["type"] for task in list_notices(d)] == ["notice:default"]
    for _ in range(3):
        d.now_ms += limits.DAY_MS + 1
        for kind in (c.Timer.EXPIRES, c.Timer.RETENTION, c.Timer.KEPT):
            d.advance(kind)
    assert queries.list_tasks(d.txn, {}, 100, None)[0] == []


@pytest.mark.parametrize("is_submitted", [False, True])
def test_task_can_be_purged_before_its_notice_is_handled(d, is_submitted):
    d.submit(1, **ASKS)
    d.execute(c.Cancel([id_of(1)], 0))
    if is_submitted:
        list_notices(d)
    d.execute(c.Purge(id_of(99), [id_of(1)]))
    assert queries.list_tasks(d.txn, {"queue": "default"}, 100, None)[0] == []
    assert noticed(d) == ([1] if is_submitted else [])


def test_older_formats_ignore_the_header():
    d = Driver(format_=NOTICES_FORMAT - 1)
    d.submit(1, **ASKS)
    d.execute(c.Cancel([id_of(1)], 0))
    assert noticed(d) == []


@pytest.mark.parametrize(("format_", "expected"), [(PURGE_MARKS_FORMAT - 1, [1, 2]), (PURGE_MARKS_FORMAT, [2])])
def test_purge_mark_suppresses_the_notice_or_stays_for_the_worker(format_, expected):
    d = Driver(format_=format_)
    key = "celery-purged-" + uuid5(NAMESPACE_OID, str(UUID(int=1))).hex  # Released clients write this key.
    d.submit(1, 2, **ASKS)
    d.execute(c.KeyValuesUpdate([[int(c.KeyValueAction.SET), key, b"", limits.DAY_MS]]))
    d.execute(c.Cancel([id_of(1), id_of(2)], 0))
    assert noticed(d) == expected
    assert (key_values.read(d.txn, key) is not None) == (1 in expected)
