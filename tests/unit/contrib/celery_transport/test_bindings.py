"""The bindings between Celery's exchanges and queues."""

from tq import limits
from tq.contrib.celery_transport.bindings import Bindings
from tq.testing import memory_broker


def test_remove_deletes_the_right_binding_when_only_the_newest_are_read(monkeypatch) -> None:
    with memory_broker() as broker:
        bindings = Bindings(broker.client)
        for queue in ("a", "b", "c", "d"):
            bindings.add("orders", (queue, None, queue))
        monkeypatch.setattr(limits, "BATCH_TASKS_MAX", 3)
        bindings.remove("orders", ("d", None, "d"))
        assert [bindings.find_queues("orders", key) for key in ("b", "c", "d")] == [["b"], ["c"], []]
