"""The warning about a promise's key that is used for two questions."""

import pytest

from tests.simulation.combination.codecs import WithNonce
from tests.simulation.combination.triggers import Triggers
from tq import App, group
from tq.testing import memory_broker


@pytest.mark.parametrize("codec", [None, WithNonce(Triggers())], ids=["json", "randomized"])
@pytest.mark.parametrize(
    ("first", "second", "warnings"),
    [("Refund 3?", "Refund 900?", 1), ("Refund 3?", "Refund 3?", 0), ("Refund 3?", None, 0), (None, "Refund 3?", 0)],
)
@pytest.mark.parametrize("is_in_group", [False, True])
def test_only_another_question_causes_a_warning(caplog, codec, first, second, warnings, is_in_group):
    app = App(codec=codec)
    approval = app.promise("approval", bool)

    @app.durable_task(name="refund")
    def refund(question: str | None) -> bool:
        request = approval.task(question, key="invoice-1")
        return group([request]).result()[0] if is_in_group else request.result()

    with memory_broker() as broker:
        broker.run(app)
        if first is not None:
            refund.submit(first)
            broker.advance(60)
        approval.complete("invoice-1", True)
        assert refund.submit(second).result() is True
    assert sum("'invoice-1'" in line for line in caplog.messages) == warnings
