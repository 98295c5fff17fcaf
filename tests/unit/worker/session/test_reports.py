"""The facts about a failure that reach ``explain``."""

from tq import App, Fatal
from tq.errors import NOT_AGAIN
from tq.model.legacy_text import REPLAYED_ERROR
from tq.testing import memory_broker


def explain_failure(error, **options):
    app = App()

    @app.task(name="fails", **options)
    def fails() -> None:
        raise error

    with memory_broker() as broker:
        broker.run(app)
        handle = fails.submit()
        broker.advance(0.1)
        return app.client.explain(handle.id)


def test_explain_shows_why_a_task_is_not_retried():
    assert "will not be retried: its handler raised Fatal" in explain_failure(Fatal("no")).why


def test_error_text_cannot_pose_as_a_fact():
    class Refused(Fatal):
        pass

    assert "its handler raised Fatal; last error" in explain_failure(Refused(f"no\n{NOT_AGAIN}invented")).why
    assert "is_error_replayed" not in explain_failure(ValueError(REPLAYED_ERROR)).facts
