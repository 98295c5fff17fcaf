"""A custom worker, such as one that uses the HTTP API, receives tasks with named limits and is held to them."""

import pytest

from tq import App
from tq.testing import memory_broker


@pytest.mark.parametrize("ending", ["complete", "release"])
def test_session_holds_a_slot_until_its_attempt_ends(ending):
    app = App()
    resize = app.task(name="resize", limits=[app.limit("images", concurrency=1)])(lambda: None)
    with memory_broker() as broker:
        broker.use(app)
        resize.submit_many([(), ()])
        with broker.client.register_worker(["resize"]) as session:
            (grant,) = session.claim(2)
            assert session.claim(2) == []
            getattr(session, ending)(grant)
            assert len(session.claim(2)) == 1
