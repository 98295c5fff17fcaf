"""SUBMIT: the bulk and general paths produce the same state, and a rejected submission writes nothing."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.model import cbor
from tq.model.enums import EventKind, SubmitOutcome
from tq.model.task_spec import Retry, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.tasks import submit as submit_module
from tq.store import keys
from tq.store.tables import Table


class LookupOnly(dict[str, int]):
    """A container that allows lookups but fails the test if it is iterated."""

    def __iter__(self) -> Any:
        pytest.fail("all of it was read")

    keys = items = values = __iter__


plain = st.fixed_dictionaries(
    {
        "type": st.sampled_from("ab"),
        "queue": st.sampled_from(["default", "q"]),
        "priority": st.sampled_from([0, 100, 150, 255]),
        "payload": st.binary(max_size=4),
    },
    optional={
        "timeout_ms": st.sampled_from([1_000, 60_000]),
        "retry": st.sampled_from([Retry(1), Retry(base_ms=7)]),
        "result_ttl_ms": st.just(5_000),
    },
)


@settings(max_examples=50)
@given(st.lists(plain, min_size=1, max_size=12), st.booleans())
def test_bulk_and_general_paths_agree(batch: list[dict[str, Any]], atomic: bool) -> None:
    specs = [encode(Spec(id=id_of(n), **fields)) for n, fields in enumerate(batch)]
    bulk, general = Driver(), Driver()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(submit_module, "_create_plain", _must_not_be_used)
        patch.setattr(submit_module, "_match_templates", lambda _ctx, _raws, _has_groups: None)
        one = general.apply(c.Submit(specs, atomic))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(submit_module, "_submit_general", _must_not_be_used)
        two = bulk.apply(c.Submit(specs, atomic))
    assert one == two
    assert general.digest() == bulk.digest()
    assert general.machine.ready_counts == bulk.machine.ready_counts


@pytest.mark.parametrize("options", [{"retry": Retry(7)}, {"delay_ms": 5}, {"timeout_ms": -1}])
@pytest.mark.parametrize("last_payload_bytes", [1, 20_000])
def test_parsing_once_per_template_changes_nothing(monkeypatch, options, last_payload_bytes) -> None:
    sizes = [0, 30, 300, last_payload_bytes]
    command = c.Submit([encode(Spec(id_of(n), "echo", bytes(size), **options)) for n, size in enumerate(sizes)])
    shared, separate = Driver(), Driver()
    applied = shared.apply(command)
    monkeypatch.setattr(submit_module, "_TEMPLATES_MAX", 0)
    assert separate.apply(command) == applied
    assert separate.digest() == shared.digest()


def _must_not_be_used(*_args: Any) -> Any:
    raise AssertionError("the other path was to be tested")


def test_rejected_atomic_batch_writes_nothing() -> None:
    d = Driver()
    d.submit(1)
    before = d.digest()
    specs = [encode(Spec(id_of(2), "new-type", b"", "new-queue")), encode(Spec(id_of(1), "echo", b"other"))]
    applied = d.apply(c.Submit(specs, True))
    valid_item, invalid_item = applied.responses[0]
    assert valid_item[:3] == [SubmitOutcome.NOT_DONE, None, None]
    assert valid_item[3][0] == "NOT_DONE"
    assert invalid_item[:3] == [SubmitOutcome.CONFLICT, 2, id_of(1)]
    assert not applied.events
    assert d.digest() == before
    assert d.machine.queue_number("new-queue") is None


def test_invalid_item_does_not_affect_others() -> None:
    d = Driver()
    large = encode(Spec(id_of(2), "t", bytes(limits.PAYLOAD_BYTES_MAX + 1)))
    items = d.execute(
        c.Submit([encode(Spec(id_of(1), "t", b"")), b"\xff", large, encode(Spec(id_of(4), "t", b"", priority=256))])
    )
    assert items[0] == 0
    assert [item[0] for item in items[1:]] == [SubmitOutcome.INVALID, SubmitOutcome.TOO_LARGE, SubmitOutcome.INVALID]
    assert items[3][3][6]["field"] == "priority"
    assert d.txn.count(Table.TASKS) == 1


def test_differently_encoded_spec_is_a_duplicate() -> None:
    d = Driver()
    short = cbor.dumps([id_of(1), "echo", b"x"])
    long = cbor.dumps([id_of(1), "echo", b"x", "default", 150])
    assert short != long
    assert d.execute(c.Submit([short])) == [0]
    assert d.execute(c.Submit([long])) == [[SubmitOutcome.DUPLICATE, 2, id_of(1), None]]


@pytest.mark.parametrize("kind", ["queue", "type"])
def test_name_count_is_limited(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "NAMES_MAX", 2)
    d = Driver()
    assert d.submit(1, **{kind: "a"}) == [0]
    specs = [
        encode(Spec(**{"id": id_of(n), "type": "echo", "payload": b"", kind: name}))
        for n, name in ((2, "b"), (3, "c"), (4, "b"))
    ]
    items = d.execute(c.Submit(specs))
    assert [items[0], items[2]] == [0, 0]
    assert items[1][0] == SubmitOutcome.INVALID
    assert items[1][3][6]["field"] == kind
    assert d.submit(5, **{kind: "d"})[0][0] == SubmitOutcome.INVALID


def test_events_follow_batch_order() -> None:
    d = Driver()
    specs = [encode(Spec(id_of(1), "t", b"", delay_ms=5)), encode(Spec(id_of(2), "t", b""))]
    events = [(kind, id) for kind, id, *_ in d.apply(c.Submit(specs)).events]
    assert events == [(EventKind.CREATED, id_of(1)), (EventKind.SCHEDULED, id_of(1)), (EventKind.CREATED, id_of(2))]


def test_elapsed_delay_makes_task_pending() -> None:
    d = Driver()
    assert d.submit(1, not_before_ms=d.now_ms) == [0]
    assert d.submit(2, not_before_ms=d.now_ms + 1)[0][:2] == [SubmitOutcome.CREATED, 1]


def test_long_keys_and_names_fit_the_store() -> None:
    d = Driver()
    key, name = "\U0001f600" * limits.KEY_CHARS_MAX, "\U0001f600" * limits.NAME_CHARS_MAX
    fields: dict[str, Any] = {"queue": name, "type": name, "unique": (key, 1), "idempotency_key": key}
    assert d.submit(1, **fields) == [0]
    assert d.submit(2, **fields)[0][0] == SubmitOutcome.DUPLICATE
    assert d.view(1)["queue"] == name
    d.restart()
    assert d.machine.queue_number(name) == 0


def test_duplicates_within_a_batch() -> None:
    d = Driver()
    one, same, other = (encode(Spec(id_of(1), "t", payload)) for payload in (b"x", b"x", b"y"))
    items = d.execute(c.Submit([one, same, other]))
    assert items[:2] == [0, [SubmitOutcome.DUPLICATE, 2, id_of(1), None]]
    assert items[2][:3] == [SubmitOutcome.CONFLICT, 2, id_of(1)]
    assert d.view(1)["payload"] == b"x"


@pytest.mark.parametrize("field", [{"unique": ("k", 0)}, {"idempotency_key": "k"}])
def test_keys_apply_within_a_batch(field: dict[str, Any]) -> None:
    d = Driver()
    specs = [encode(Spec(id_of(n), "t", b"", **field)) for n in (1, 2)]
    assert d.execute(c.Submit(specs)) == [0, [SubmitOutcome.DUPLICATE, 2, id_of(1), None]]


def test_id_and_key_of_different_tasks_conflict() -> None:
    d = Driver()
    d.submit(1, idempotency_key="k")
    d.submit(2)
    assert d.submit(2, idempotency_key="k")[0][:3] == [SubmitOutcome.CONFLICT, 2, id_of(2)]
    assert d.submit(3, idempotency_key="l") == [0]
    assert d.submit(1, idempotency_key="l")[0][0] == SubmitOutcome.CONFLICT


def test_id_and_key_of_different_tasks_conflict_despite_equal_content() -> None:
    """The key's task must have been created independently of this ID. The conflict is checked before the content."""
    d = Driver()
    d.submit(1, idempotency_key="k")
    d.submit(2, idempotency_key="l")
    key = keys.idempotency("l")
    d.txn.put(Table.KEYS, key, id_of(1))
    item = d.submit(2, idempotency_key="l")[0]
    assert item[:3] == [SubmitOutcome.CONFLICT, 2, id_of(2)]
    assert "different tasks" in item[3][1]


@pytest.mark.parametrize(("during", "free_while_running"), [(0, True), (1, False)])
def test_unique_key_is_held_for_its_scope(during: int, free_while_running: bool) -> None:
    d = Driver()
    d.open_session()
    d.submit(1, unique=("k", during))
    grant = d.claim()[0]
    assert (d.submit(2, unique=("k", during), delay_ms=10) == [[0, 1, id_of(2), None]]) is free_while_running
    if not free_while_running:
        d.complete(*grant)
        assert d.submit(2, unique=("k", during), delay_ms=10) == [[0, 1, id_of(2), None]]
    d.execute(c.Cancel([id_of(2)], 0))
    assert [key for key, _ in d.txn.scan(Table.KEYS, b"", None, 9)] == [keys.withdrawn(id_of(2))]


def test_fast_path_updates_ready_index() -> None:
    d = Driver()
    d.open_session(types=("x", "y"))
    d.submit(1, type="x")
    d.submit(2, type="y")
    assert len(d.claim()) == 1  # This loads the queue head into the ready index.
    specs = [encode(Spec(id_of(n), "xyz"[n % 3], b"", priority=[100, 200][n % 2])) for n in range(10, 20)]
    d.execute(c.Submit(specs))
    types = set(range(3))
    heads = list(d.machine._ctx.ready_index.first_in_order(d.txn, 0, types))
    d.restart()
    assert heads == list(d.machine._ctx.ready_index.first_in_order(d.txn, 0, types))


def test_submit_cost_is_independent_of_queue_count() -> None:
    driver = Driver()
    driver.submit(1, queue="known")
    names = driver.machine._ctx.queues
    names.numbers = LookupOnly(names.numbers)
    driver.submit(2, queue="known")
    driver.submit(3, queue="new")
    assert driver.state(3) == "pending"
