"""The use of the key-value store per task, on which the disk forecast is based."""

import pytest

from tq import TaskSpec
from tq.broker.stats.key_value_usage import WINDOW_TASKS_MIN
from tq.testing import memory_broker

DAY_S = 86_400
VALUE = bytes(900)


def store_results(client, prefix, *changes):
    client.submit_many([TaskSpec("add")] * WINDOW_TASKS_MIN)
    for action, value, ttl_s in changes:
        client.update_key_values([(action, f"{prefix}{n}", value, ttl_s) for n in range(WINDOW_TASKS_MIN)])


@pytest.mark.parametrize(
    ("change", "days"),
    [
        (("set", VALUE, DAY_S), 1),
        (("remove", None, 0), 0),
        (("keep", None, 2 * DAY_S), 2),
        (("keep", None, 99 * DAY_S), 30),
    ],
    ids=["replaced", "removed", "extended", "beyond the forecast"],
)
def test_entry_counts_for_as_long_as_it_is_stored(change, days):
    with memory_broker() as broker:
        store_results(broker.client, "a", ("set", VALUE, DAY_S), change)
        assert broker.client.stats()["key_value_usage"] == 1_000 * days * DAY_S


def test_usage_follows_a_shorter_expiry():
    with memory_broker() as broker:
        for prefix, ttl_s in (("a", DAY_S), ("b", 60), ("c", 60)):
            store_results(broker.client, prefix, ("set", VALUE, ttl_s))
            broker.advance(3_601)
        assert broker.client.stats()["key_value_usage"] == 1_000 * 60
