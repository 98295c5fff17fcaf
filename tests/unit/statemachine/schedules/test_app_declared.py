"""Schedules that an app declares through its workers' sessions."""

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.schedules import app_declared
from tq.statemachine.schedules.schedule_spec import NO_ID


def test_ending_one_of_many_sessions_reads_no_schedule(monkeypatch: pytest.MonkeyPatch) -> None:
    """Many sessions that declare the same schedules may end together."""
    driver = Driver()
    plan = {"expression": "@daily", "task": encode(Spec(NO_ID, "echo", b""))}
    for n in (1, 2, 3):
        driver.open_session(id_of(n))
        driver.execute(c.CronsDeclare(id_of(n), [["nightly", plan], ["report", plan]]))
    settled = []
    monkeypatch.setattr(app_declared, "_activate_newest", lambda _entry, id: settled.append(id))
    driver.execute(c.SessionsEnd([id_of(1), id_of(2)]))
    assert not settled
    driver.execute(c.SessionClose(id_of(3)))
    assert len(settled) == 2
