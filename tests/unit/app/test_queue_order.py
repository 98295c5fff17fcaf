"""The queues of a worker share its slots, unless its user has ordered them."""

from collections import Counter

import pytest
import trio

from tq import App, Priority, current, limits
from tq.testing import memory_broker


class Service:
    """An app with one task type in each queue. Each keyword is a queue, with the duration of its tasks."""

    def __init__(self, limit=None, **seconds):
        self.app = App()
        self.starts = []
        self.running = Counter()
        self.claim_entries = set()

        async def work() -> None:
            queue = current().queue
            self.starts.append(queue)
            self.claim_entries.add(current().fence // limits.FENCE_ORDINALS)
            self.running[queue] += 1
            await trio.sleep(seconds[queue])
            self.running[queue] -= 1

        named = [self.app.limit("images", **limit)] if limit else []
        self.tasks = {
            queue: self.app.task(name=queue, queue=queue, runtime="trio", limits=named * (queue == "default"))(work)
            for queue in seconds
        }

    def start_prefetching_worker(self, broker, **options):
        broker.worker(self.app, **options).core.prefetch._limit = limits.WORKER_PREFETCH_DEFAULT

    def submit(self, queue, count, **options):
        self.tasks[queue].options(**options).submit_many([()] * count)


@pytest.mark.parametrize(
    ("limit", "options", "worker", "is_served"),
    [
        (None, {}, {}, True),
        (None, {}, {"concurrency": 1}, True),
        (None, {"deadline": 3600}, {}, True),
        (None, {"expires_in": 3600}, {}, True),
        ({"concurrency": 50}, {}, {}, True),
        ({"rate": "100/s"}, {}, {}, True),
        (None, {}, {"queues": ["default", "mail"]}, False),
        (None, {"priority": Priority.HIGH}, {}, False),
        ({"concurrency": 50}, {"priority": Priority.HIGH}, {}, False),
    ],
    ids=str,
)
def test_later_queue_is_served_during_a_backlog_unless_it_is_outranked(limit, options, worker, is_served):
    service = Service(limit, default=5, mail=1)
    with memory_broker() as broker:
        broker.worker(service.app, **worker)
        service.submit("default", 40, **options)
        service.submit("mail", 3)
        broker.advance(20)
    assert service.starts.count("mail") == (3 if is_served else 0)


@pytest.mark.parametrize(("queues", "slots", "shares"), [("ab", 4, [2, 2]), ("abc", 7, [3, 2, 2]), ("abc", 2, [1, 1])])
def test_backlogs_divide_the_slots_of_a_new_worker(queues, slots, shares):
    service = Service(**dict.fromkeys(queues, 10))
    with memory_broker() as broker:
        broker.use(service.app)
        for queue in queues:
            service.submit(queue, 10)
        broker.worker(service.app, concurrency=slots)
        broker.advance(1)
        assert sorted(service.running.values(), reverse=True) == shares


@pytest.mark.parametrize(("seconds", "count"), [(1, 40), (0.005, 400)], ids=["quicker", "prefetched"])
@pytest.mark.parametrize(("quick", "slow"), ["ab", "ba"])
def test_long_tasks_get_their_share_and_no_more(seconds, count, quick, slow):
    service = Service(**{quick: seconds, slow: 600})
    with memory_broker() as broker:
        service.start_prefetching_worker(broker)
        service.submit(quick, count)
        broker.advance(count * seconds / 16)
        service.submit(slow, 20)
        broker.advance(count * seconds / 8)
        assert service.running[slow] == 2
        broker.advance(count * seconds)
        assert (service.starts.count(quick), service.running[slow]) == (count, 4)


@pytest.mark.parametrize(
    ("seconds", "backlogs"),
    [
        (1, {"b": {}}),
        (0.001, {"b": {}}),
        (1, {"b": {"priority": Priority.HIGH}, "c": {}}),
        (0.001, {"b": {"priority": Priority.HIGH}, "c": {}}),
    ],
    ids=str,
)
def test_backlog_without_a_competitor_needs_no_more_claims_than_in_strict_order(seconds, backlogs):
    def count_claims(**worker):
        service = Service(a=seconds, b=seconds, c=seconds)
        with memory_broker() as broker:
            broker.use(service.app)
            for queue, options in backlogs.items():
                service.submit(queue, 96, **options)
            service.start_prefetching_worker(broker, concurrency=12, **worker)
            broker.run_until_done()
        return len(service.claim_entries)

    assert count_claims() <= count_claims(queues=["a", "b", "c"])


def test_backlogs_of_short_tasks_are_prefetched_in_turn():
    service = Service(a=0.001, b=0.001)
    with memory_broker() as broker:
        broker.use(service.app)
        service.submit("a", 500)
        service.submit("b", 500)
        service.start_prefetching_worker(broker)
        broker.run_until_done()
    assert len(service.claim_entries) < 50
    assert 150 < service.starts[:500].count("a") < 350


@pytest.mark.parametrize("idle_s", [0, 1_300])
def test_short_tasks_get_their_share_of_time_beside_more_slow_queues_than_slots(idle_s):
    slow = [f"export{n}" for n in range(5)]
    service = Service(critical=5, **dict.fromkeys(slow, 600))
    with memory_broker() as broker:
        broker.use(service.app)
        for queue in slow:
            service.submit(queue, 12)
        broker.worker(service.app, concurrency=4)
        broker.advance(idle_s)
        service.submit("critical", 40)
        broker.advance(1_900)
    assert service.starts.count("critical") == 40
    assert set(slow) < set(service.starts)


def test_idle_queue_saves_up_no_time():
    service = Service(busy=10, bulk=10)
    with memory_broker() as broker:
        broker.worker(service.app, concurrency=1)
        service.submit("busy", 40)
        broker.advance(205)
        service.submit("bulk", 20)
        service.starts.clear()
        broker.advance(100)
    assert service.starts.count("busy") >= 4


def test_queue_pays_for_a_long_task_for_at_most_ten_minutes():
    service = Service(report=2_000, mail=60)
    with memory_broker() as broker:
        broker.worker(service.app, concurrency=1)
        service.submit("report", 2)
        broker.advance(1)
        service.submit("mail", 30)
        broker.advance(2_000 + 700)
    assert service.starts[1:].index("report") in (10, 11)
