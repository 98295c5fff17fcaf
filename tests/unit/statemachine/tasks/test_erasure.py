"""Erasing tasks with a payload filter leaves the filter's text in no row."""

import pytest

from tests.unit.statemachine.driver import Driver
from tq.model.enums import JOB_CANCEL, JOB_PURGE
from tq.statemachine import commands as c
from tq.statemachine.access import audit
from tq.statemachine.decode import to_array
from tq.statemachine.replay_only import REDACTED_FILTERS_FORMAT
from tq.statemachine.table_scan import scan
from tq.statemachine.views.filters import Filter
from tq.store.tables import Table

ADDRESS = "ana@example.org"


@pytest.mark.parametrize(
    ("format_", "recorded"), [(REDACTED_FILTERS_FORMAT, "(redacted)"), (REDACTED_FILTERS_FORMAT - 1, ADDRESS)]
)
def test_text_is_redacted_only_in_the_new_format(format_, recorded):
    driver = Driver(format_=format_)
    driver.submit(1, payload=ADDRESS.encode())
    for verb, is_stopped in [(JOB_CANCEL, True), (JOB_CANCEL, False), (JOB_PURGE, False)]:
        id = driver.new_operation_id()
        begin = c.JobBegin(id, verb, Filter(queue="default", payload=ADDRESS).to_command())
        driver.execute(c.Audited("admin", "", to_array(begin)))
        status = driver.execute(c.JobStop(id, "admin") if is_stopped else c.JobStep(id, 500))
        assert status["done"] == (0 if is_stopped else 1)
        rows, _before = audit.read_page(driver.txn, driver.now_ms)
        assert status["filter"] == rows[0]["facts"] == {"queue": "default", "payload": recorded}
    is_stored = any(ADDRESS.encode() in key + value for table in Table for key, value in scan(driver.txn, table))
    assert is_stored == (recorded == ADDRESS)
