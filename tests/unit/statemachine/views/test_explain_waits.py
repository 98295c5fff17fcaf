"""Explanations of suspended tasks and promises."""

from tests.support.explanations import explain
from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.model.enums import Outcome
from tq.statemachine import commands as c

HOUR = limits.HOUR_MS


def explanation_of(d: Driver, n: int) -> str:
    return explain(d.txn, id_of(n), d.now_ms, None)[0]


def test_explain_names_what_durable_task_awaits() -> None:
    d = Driver()
    d.open_session()
    d.submit(2, 3, type="allowed", queue="support", promise=True)
    d.submit(1)

    def wait(*ids: bytes, until_ms: int | None = None) -> str:
        ((_id, fence),) = d.claim()
        d.report(id_of(1), fence, Outcome.WAIT, [[[id, True] for id in ids], until_ms, True])
        d.now_ms += HOUR
        return explanation_of(d, 1)

    expected = f"waiting for promise {id_of(2).hex()} ('allowed' in queue 'support', created 1 h ago)"
    assert wait(id_of(2), id_of(3)) == f"{expected}, and for 1 more"
    assert explain(d.txn, id_of(1), d.now_ms, None)[1]["question"] == id_of(2)
    assert "promise was created 1 h ago" in explanation_of(d, 2)
    d.execute(c.Settle(id_of(3), [int(Outcome.COMPLETE), ["", b""]], "ana"))
    expected = expected.replace("1 h", "2 h")
    assert wait(id_of(2), until_ms=d.now_ms + 3 * HOUR) == f"{expected}; it resumes in 2 h at the latest"
    d.now_ms += 2 * HOUR
    d.advance(c.Timer.WAKE)
    assert wait(until_ms=d.now_ms + 53 * HOUR) == "waiting: sleeping for another 2 d 4 h"


def test_explain_names_promise_completer() -> None:
    d = Driver()
    d.submit(1, 2, type="allowed", promise=True)
    d.execute(c.Settle(id_of(1), [int(Outcome.COMPLETE), ["", b""]], "ana"))
    d.execute(c.Settle(id_of(2), [int(Outcome.FAIL), ["", "nobody is here", ""]], "ana"))
    assert explanation_of(d, 1) == "completed: ana completed this promise"
    assert explanation_of(d, 2) == "dead: this promise was completed with an error; last error: nobody is here"
