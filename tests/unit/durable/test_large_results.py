"""Awaited results that do not fit into a step record or into the step history."""

import pytest

from tq import App, group, limits, sleep, step
from tq.testing import memory_broker

SIZE = 9 * limits.MIB


@pytest.mark.slow
@pytest.mark.parametrize(("waits", "members"), [(1, 2), (8, 1)], ids=["record", "history"])
def test_replay_fetches_results_that_were_too_large_to_copy(waits, members):
    app, calls = App(), []

    @app.task(name="page", result_ttl=1)
    def page(number: int) -> str:
        calls.append(number)
        return "x" * SIZE

    @step(name="summarize")
    def summarize() -> bytes:
        return bytes(SIZE)

    @app.durable_task(name="book")
    def book() -> int:
        sizes = [len(text) for n in range(waits) for text in group([page.task(n)] * members).result()]
        sizes.append(len(summarize()))
        sleep(40 * 86_400)
        return sum(sizes)

    with memory_broker() as broker:
        broker.run(app)
        assert book.submit().result() == (waits * members + 1) * SIZE
    assert len(calls) == waits * members
