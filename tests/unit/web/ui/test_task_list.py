"""The task list's counts."""

import re

import pytest

from tq.web.ui import task_list


def read_counts(page):
    return {state: count for state, count in re.findall(r'>(\w+) <b title="[^"]*">([^<]+)</b>', page) if count != "0"}


@pytest.fixture
def tasks(visitor):
    for owner, queue in (("acme", "a"), ("acme", "a"), ("acme", "b"), ("globex", "a"), (None, "a")):
        visitor.client.submit("work", owner=owner, queue=queue)
    visitor.client.cancel_where(queue="b")


@pytest.mark.parametrize(
    ("url", "counts"),
    [
        ("/tasks", {"all": "5", "pending": "4", "cancelled": "1"}),
        ("/tasks?owner=acme&state=cancelled", {"all": "3", "pending": "2", "cancelled": "1"}),
        ("/tasks?owner=acme&queue=a", {"all": "2", "pending": "2"}),
        ("/search?q=globex", {"all": "1", "pending": "1"}),
        ("/tasks?owner=nobody", {}),
    ],
)
def test_counts_are_those_of_the_selected_owner(visitor, tasks, url, counts):
    page = visitor.open(url)
    assert (read_counts(page), "counts-note" in page) == (counts, False)


def test_unfinished_count_is_marked_as_a_lower_bound(visitor, tasks, monkeypatch):
    monkeypatch.setattr(task_list, "OWNER_SCAN_S", 0)
    monkeypatch.setattr(task_list, "limits", type("Limits", (), {"LIST_TASKS_MAX": 2}))
    assert read_counts(visitor.open("/tasks?owner=acme"))["all"] == "2+"
