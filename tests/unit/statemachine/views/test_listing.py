"""Task listing: the pages for every filter and order are compared with a scan of all tasks."""

import json
import random
from collections.abc import Iterator
from typing import Any

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.errors import InvalidRequest
from tq.model import views
from tq.model.enums import FINAL_STATES, STATE_GROUPS, Outcome
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.views import listing, queries
from tq.statemachine.views.listing import list_visible_tasks

END_NAMES = {state.name.lower() for state in FINAL_STATES}
ERRORS = ("ValueError", "shop.errors.OutOfStock", "OutOfMemory")
W2 = b"second".ljust(16, b"-")
TASKS = 120


def random_driver(seed: int) -> Driver:
    """Create tasks in all states with random IDs and varied times, tags, queues, types and workers."""
    rng = random.Random(seed)
    d = Driver()
    for session in (SESSION, W2):
        d.execute(c.SessionOpen(session, "one" if session is SESSION else "two", ["a", "b"], ["left", "right"]))
    numbers = [(rng.randrange(1 << 112) << 16) + n for n in range(TASKS)]
    for at in range(0, TASKS, 6):
        d.now_ms += rng.randrange(3)
        for number in numbers[at : at + 6]:
            more: dict[str, Any] = rng.choice([{}, {}, {}, {"delay_ms": 10_000}, {"expires_in_ms": 1}])
            spec = Spec(
                id_of(number),
                rng.choice("ab"),
                b"",
                rng.choice(("left", "right")),
                rng.choice((50, 150)),
                tags=tuple(rng.sample(("t", "u", "tu"), rng.randrange(3))),
                **more,
            )
            d.execute(c.Submit([encode(spec)]))
        for session in (SESSION, W2):
            for id, fence in d.claim(2, session=session):
                d.now_ms += rng.randrange(2)
                outcome, body = rng.choice(
                    [
                        (Outcome.COMPLETE, ["t", b""]),
                        (Outcome.FAIL, [[rng.choice(ERRORS), "m", "t"], rng.random() < 0.6, 0]),
                        (Outcome.RELEASE, None),
                        (None, None),
                    ]
                )
                if outcome is not None:
                    d.execute(c.Report(session, [[id, fence, int(outcome), body]], 0))
                    if rng.random() < 0.2:  # The worker later reports a different outcome.
                        d.execute(c.Report(W2, [[id, fence, int(Outcome.SNOOZE), 5]], 0))
        d.execute(c.Cancel([id_of(rng.choice(numbers[: at + 6]))], 0))
        d.advance(Timer.EXPIRES)
        d.advance(Timer.GRACE)
        d.advance(Timer.DUE)
    return d


def all_tasks(d: Driver) -> list[dict[str, Any]]:
    return [queries.get_task(d.txn, id, 7) for id, _ in d.txn.scan(listing.Table.TASKS, bytes(16), None, 10_000)]


def worker_of(task: dict[str, Any]) -> str | None:
    if task["state"] in ("running", "completed"):
        return task["worker"]
    ran = [row for row in task["history"] if row["outcome"] != "stale"]
    return ran[-1]["worker"] if ran else None


def matches_filter(task: dict[str, Any], fields: dict[str, Any]) -> bool:
    """Return whether a task matches the filter. This implements the documented rules independently."""
    states = fields.get("state")
    if states is not None:
        named = [states] if isinstance(states, str) else states
        members = {s.name.lower() for name in named for s in STATE_GROUPS.get(name, ())} | set(named)
        if task["state"] not in members:
            return False
    if any(fields.get(name) not in (None, task[name]) for name in ("queue", "type")):
        return False
    if fields.get("tag") not in (None, *task["tags"]):
        return False
    if not task["id"].hex().startswith(fields.get("id_prefix", "").replace("-", "").lower()):
        return False
    if "worker" in fields and fields["worker"] not in (
        worker_of(task),
        {"one": SESSION, "two": W2}.get(worker_of(task) or "", b"").hex(),
    ):
        return False
    error = None if task["error"] is None else task["error"][0]
    if "error" in fields and fields["error"] not in (error, (error or "").rpartition(".")[2]):
        return False
    for name in ("created", "ended"):
        at, since, before = task[f"{name}_ms"], fields.get(f"{name}_since_ms"), fields.get(f"{name}_before_ms")
        if (since, before) != (None, None) and not (at is not None and (since or 0) <= at < (before or 1 << 62)):
            return False
    return True


def expected_ids(tasks: list[dict[str, Any]], fields: dict[str, Any], *, oldest_first: bool) -> list[bytes]:
    matching = [task for task in tasks if matches_filter(task, fields)]
    states = fields.get("state", [])
    named = [states] if isinstance(states, str) else states
    members = {s.name.lower() for name in named for s in STATE_GROUPS.get(name, ())} | {
        n for n in named if n not in STATE_GROUPS
    }
    by_end = "id_prefix" not in fields and (
        "ended_since_ms" in fields or "ended_before_ms" in fields or (bool(named) and members <= END_NAMES)
    )
    matching.sort(key=lambda task: (task["ended_ms"] if by_end else 0, task["id"]), reverse=not oldest_first)
    return [task["id"] for task in matching]


def list_all_pages(d: Driver, fields: dict[str, Any], limit: int, *, oldest_first: bool = False) -> Iterator[bytes]:
    cursor = None
    for _ in range(1_000):
        page, cursor = queries.list_tasks(d.txn, fields, limit, cursor, oldest_first=oldest_first)
        assert len(page) <= limit
        yield from [task["id"] for task in page]
        if cursor is None:
            return
    raise AssertionError("a list without end")


def random_filter(tasks: list[dict[str, Any]], rng: random.Random) -> dict[str, Any]:
    """Return a random filter whose values occur in ``tasks``."""
    fields: dict[str, Any] = {}
    if rng.random() < 0.7:
        names = rng.sample(
            ["waiting", "scheduled", "pending", "running", "completed", "cancelled", "expired", "dead", *STATE_GROUPS],
            3,
        )
        fields["state"] = rng.choice([names[0], names[:1], names[:2], names])
    for name, values in (
        ("queue", ("left", "right", "nowhere")),
        ("type", ("a", "b", "c")),
        ("tag", ("t", "tu", "v")),
        ("worker", ("one", "two", SESSION.hex(), "nobody", bytes(16).hex())),
        ("error", (*ERRORS, "OutOfStock", "Stock", "None")),
    ):
        if rng.random() < 0.2:
            fields[name] = rng.choice(values)
    if rng.random() < 0.15:
        fields["id_prefix"] = rng.choice(tasks)["id"].hex()[: rng.choice((1, 2, 3, 32))]
    for name in ("created", "ended"):
        times = [task[f"{name}_ms"] for task in tasks if task[f"{name}_ms"] is not None]
        for bound in ("since", "before"):
            if rng.random() < 0.12:
                fields[f"{name}_{bound}_ms"] = rng.choice(times)
    return fields


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("gathered_max", [0, listing.GATHERED_MAX])
def test_listing_matches_full_scan(seed: int, gathered_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "GATHERED_MAX", gathered_max)
    monkeypatch.setattr(listing, "_CHUNK", 7)
    rng = random.Random(seed)
    d = random_driver(seed)
    tasks = all_tasks(d)
    sizes = []
    for _ in range(150):
        fields, oldest_first = random_filter(tasks, rng), rng.random() < 0.5
        monkeypatch.setattr(limits, "LIST_HEADERS_MAX", rng.choice((5, 100, 5_000)))
        matching = list(list_all_pages(d, fields, rng.choice((1, 3, 10, 1_000)), oldest_first=oldest_first))
        assert matching == expected_ids(tasks, fields, oldest_first=oldest_first), (
            f"seed {seed}: {fields} {oldest_first}"
        )
        sizes.append(len(matching))
    assert sum(size > 0 for size in sizes) > 40, f"seed {seed}: the filters hit nothing"


def test_listing_unfinished_tasks_skips_finished_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each unfinished state has an index, so the listing must read only the headers of those tasks."""
    d = Driver()
    d.open_session()
    d.make_dead(*range(50))
    d.submit(60, 61, 62)
    d.submit(63, delay_ms=50)
    d.claim()
    for fields, n in (
        ({"state": "pending"}, 2),
        ({"state": "scheduled"}, 1),
        ({"state": "running"}, 1),
        ({"state": "running", "worker": "worker"}, 1),
        ({"state": "live"}, 4),
        ({"state": "queued", "queue": "default", "type": "echo"}, 3),
        ({"id_prefix": id_of(60).hex()}, 1),
    ):
        monkeypatch.setattr(limits, "LIST_HEADERS_MAX", (1 + listing.VIEW_COST) * n + 1)
        page, cursor = queries.list_tasks(d.txn, fields, 10, None)
        assert (len(page), cursor) == (n, None), fields


def test_large_unfinished_set_is_not_sorted(monkeypatch: pytest.MonkeyPatch) -> None:
    d = Driver()
    d.submit(*range(20))
    monkeypatch.setattr(listing, "GATHERED_MAX", 19)
    monkeypatch.setattr(listing, "scan", None)  # must not be used
    assert [task["id"] for task in queries.list_tasks(d.txn, {"state": "pending"}, 2, None)[0]] == [
        id_of(19),
        id_of(18),
    ]


@pytest.mark.parametrize("oldest_first", [False, True])
def test_unchanged_tasks_are_listed_once_during_changes(oldest_first: bool) -> None:
    rng = random.Random(5)
    d = Driver()
    d.open_session()
    d.submit(*range(100, 200))
    for fields in ({}, {"state": "pending"}, {"state": "live"}):
        changing = rng.sample(range(100, 200), 30)
        before = {id_of(n) for n in range(100, 200) if d.state(n) == "pending"}
        seen = []
        for id in list_all_pages(d, fields, 4, oldest_first=oldest_first):
            seen.append(id)
            if changing:
                d.execute(c.Cancel([id_of(changing.pop())], 0))
                d.submit(rng.randrange(1 << 60) * 2 + 1)
        assert len(seen) == len(set(seen))
        still_matching = {id for id in before if queries.get_task(d.txn, id, 0)["state"] == "pending"}
        assert still_matching <= set(seen)


def test_a_page_does_a_bounded_amount_of_work(monkeypatch: pytest.MonkeyPatch) -> None:
    d = Driver()
    d.submit(*range(9), payload=bytes(100), tags=("t",))
    monkeypatch.setattr(limits, "LIST_HEADERS_MAX", 4)
    assert queries.list_tasks(d.txn, {"type": "echo", "created_since_ms": d.now_ms + 1}, 100, None)[0] == []
    page, cursor = queries.list_tasks(d.txn, {"tag": "none"}, 100, None)
    assert page == []
    assert cursor is not None
    monkeypatch.setattr(limits, "LIST_HEADERS_MAX", 5_000)
    monkeypatch.setattr(limits, "LIST_READ_BYTES_MAX", 300)
    page, cursor = queries.list_tasks(d.txn, {}, 100, None)
    assert len(page) < 4
    assert cursor is not None
    page, cursor = queries.list_tasks(d.txn, {"tag": "none"}, 100, None)
    assert page == []
    assert cursor is not None


def test_individual_header_reads_cost_double(monkeypatch: pytest.MonkeyPatch) -> None:
    d = Driver()
    d.open_session()
    d.make_dead(*range(20))
    monkeypatch.setattr(limits, "LIST_HEADERS_MAX", 10)
    for fields, requests in (
        ({"created_since_ms": d.now_ms + 1}, 3),
        ({"state": "dead", "created_since_ms": d.now_ms + 1}, 5),
    ):
        cursor, count = None, 0
        while count == 0 or cursor is not None:
            page, cursor = queries.list_tasks(d.txn, fields, 100, cursor)
            assert page == []
            count += 1
        assert count == requests, fields


def test_long_histories_count_as_work(monkeypatch: pytest.MonkeyPatch) -> None:
    d = Driver()
    d.open_session()
    d.make_dead(2)
    d.submit(1)
    for _ in range(20):
        d.report(*d.claim()[0], Outcome.RELEASE)
    monkeypatch.setattr(limits, "LIST_HEADERS_MAX", 10 * listing.ROW_READ_COST)
    page, cursor = queries.list_tasks(d.txn, {"error": "E"}, 100, None)
    assert [task["id"] for task in page] == [id_of(2)]
    assert cursor is not None
    assert queries.list_tasks(d.txn, {"error": "E"}, 100, cursor)[0] == []


def test_a_cursor_belongs_to_an_order() -> None:
    d = Driver()
    d.open_session()
    d.submit(*range(5))
    d.make_dead(*range(10, 15))
    _, by_id = queries.list_tasks(d.txn, {}, 1, None)
    _, by_end = queries.list_tasks(d.txn, {"state": "dead"}, 1, None)
    assert queries.list_tasks(d.txn, {"state": "pending"}, 1, by_id)[0]
    for fields, cursor, oldest_first in (
        ({}, by_end, False),
        ({"state": "dead"}, by_id, False),
        ({}, by_id, True),
        ({"state": "dead"}, by_end, True),
    ):
        with pytest.raises(InvalidRequest, match="cursor"):
            queries.list_tasks(d.txn, fields, 5, cursor, oldest_first=oldest_first)


@pytest.mark.parametrize(
    "cursor", [b"", b"x", b"\x02", b"\x07abc", bytes(1) + b"k" * 500, b"\x40" + b"k" * 500, b"\x42"]
)
@pytest.mark.parametrize("state", ["pending", "dead"])
def test_invalid_cursor_is_rejected(cursor: bytes, state: str) -> None:
    with pytest.raises(InvalidRequest, match="cursor"):
        queries.list_tasks(Driver().txn, {"state": state}, 5, cursor)


@pytest.mark.parametrize("limit", [0, limits.LIST_TASKS_MAX + 1])
def test_page_size_is_limited(limit: int) -> None:
    with pytest.raises(InvalidRequest, match="limit"):
        queries.list_tasks(Driver().txn, {}, limit, None)


def test_end_time_filter_excludes_unfinished_states() -> None:
    d = Driver()
    d.submit(1)
    assert queries.list_tasks(d.txn, {"state": "pending", "ended_since_ms": 0}, 5, None) == ([], None)


def test_cursor_reports_listing_progress() -> None:
    d = random_driver(1)
    for fields, name in (({"state": "ended"}, "ended_ms"), ({"ended_since_ms": 0}, "ended_ms")):
        for oldest_first in (False, True):
            (task,), cursor = queries.list_tasks(d.txn, fields, 1, None, oldest_first=oldest_first)
            assert cursor is not None
            assert views.reached_ms(cursor) == task[name]
    born_ms = 1_790_000_000_123
    task_id = born_ms.to_bytes(6) + b"\x70" + bytes(9)  # A UUIDv7, as clients generate.
    d.execute(c.Submit([encode(Spec(task_id, "a", b"", "left"))]))
    _tasks, cursor = queries.list_tasks(d.txn, {"id_prefix": task_id.hex()[:14]}, 1, None)
    assert cursor is not None
    assert views.reached_ms(cursor) == born_ms


def test_payload_search_matches_escaped_text() -> None:
    d = Driver()
    texts = ["ana", 'Müller & "Söhne"', "ana in the type alone"]
    once = [json.dumps({"to": text}) for text in texts[:2]]
    d.submit(1, payload=once[0].encode())
    d.submit(2, payload=once[1].encode())
    d.submit(3, payload=json.dumps({"to": texts[1]}, ensure_ascii=False).encode())
    d.submit(4, payload=json.dumps({"body": once[1]}).encode())
    d.submit(5, payload=b"\xff\0", type="ana")

    def matching(text: str, seen: QueueScope = ALL_QUEUES) -> list[int]:
        pages = list_visible_tasks(lambda: d.txn, {"payload": text}, 100, None, seen)
        while True:
            try:
                next(pages)
            except StopIteration as end:
                return sorted(int.from_bytes(task["id"], "big") for task in end.value[0])

    assert matching("ana") == matching("ANA") == [1]
    assert matching('Müller & "Söhne"') == matching("müller") == [2, 3, 4]
    assert matching("nobody") == []
    assert matching("ana", QueueScope(("another",))) == []


def test_listing_includes_payload_prefix_on_request() -> None:
    d = Driver()
    d.submit(1, payload=b"0123456789")
    assert "payload_start" not in queries.list_tasks(d.txn, {}, 1, None)[0][0]
    assert queries.list_tasks(d.txn, {}, 1, None, payload_bytes=4)[0][0]["payload_start"] == b"0123"
