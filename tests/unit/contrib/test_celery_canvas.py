"""Celery's canvas behaves as Celery's documentation describes."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tq import InvalidRequest, TaskFailed, current
from tq.contrib.celery import Celery, chain, chord, group
from tq.errors import Unsupported
from tq.testing import MemoryBroker, memory_broker

app = Celery("canvas")


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task(bind=True)
def mul(self: object, x: int, y: int) -> int:
    return x * y


@app.task
def xsum(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(max_retries=0)
def fail(x: int) -> int:
    raise ValueError(f"no {x}")


meanwhile: list[Callable[[], None]] = []


@app.task
def hold() -> int:
    """Return 2 if the task is cancelled, and 1 otherwise."""
    meanwhile.pop()()
    return 1 + int(current().wait_cancelled(1))


@app.task
def notify(who: str) -> str:
    error = current().parents[0].error
    assert error is not None
    return f"{who}: {error.message}"


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


def test_signatures(broker: MemoryBroker) -> None:
    assert add.s(2, 2)().get() == 4
    assert add.s(2).delay(4).get() == 6
    assert add.signature((2, 2), countdown=10).apply_async().get() == 4
    assert mul.s(8).clone((2,)).apply_async().get() == 16
    assert add.si(2, 2).apply_async((5,)).get() == 4


def test_chains(broker: MemoryBroker) -> None:
    result = chain(add.s(4, 4), mul.s(8), mul.s(10))()
    assert result.get() == 640
    assert result.parent is not None
    assert result.parent.get() == 64
    assert result.parent.parent.get() == 8
    assert (add.s(4, 4) | mul.s(2) | add.si(1, 1)).delay().get() == 2


def test_groups_and_chords(broker: MemoryBroker) -> None:
    result = group(add.s(i, i) for i in range(4))()
    assert result.get() == result.join() == [0, 2, 4, 6]
    assert (len(result), result.completed_count(), result.ready(), result.successful()) == (4, 4, True, True)
    assert [one.get() for one in result.results] == [0, 2, 4, 6]
    assert chord((add.s(i, i) for i in range(4)), xsum.s())().get() == 12
    assert chord([add.s(1, 1), add.s(2, 2)])(xsum.s()).get() == 6
    assert (group(add.s(1, 1), add.s(2, 2)) | xsum.s() | add.s(1)).delay().get() == 7


def test_group_with_a_failed_member(broker: MemoryBroker) -> None:
    result = group(add.s(1, 1), fail.s(2), group(fail.s(3), add.s(4, 4)))()
    with pytest.raises(ValueError, match="no 2"):
        result.get(timeout=10)
    first, second, (third, fourth) = result.get(timeout=10, propagate=False)
    assert (first, str(second), str(third), fourth) == (2, "no 2", "no 3", 8)
    assert (type(second).__name__, isinstance(third, ValueError)) == ("ValueError", True)
    assert (result.ready(), result.successful(), result.failed(), result.waiting()) == (True, False, True, False)
    assert [one.state for one in result] == ["SUCCESS", "FAILURE", "FAILURE"]
    assert [one.state for one in result[2]] == ["FAILURE", "SUCCESS"]


def test_revoke_cancels_unstarted_tasks(broker: MemoryBroker) -> None:
    """This applies to groups, nested groups and chains."""
    in_a_minute = add.s(1, 1).set(countdown=60)
    waits = group(in_a_minute, group(in_a_minute, in_a_minute))()
    waits.revoke()
    runs = group(hold.s(), in_a_minute, group(in_a_minute, in_a_minute))()
    meanwhile.append(runs.revoke)
    broker.advance(120)
    chained = (hold.s() | add.s(1) | add.s(1))()
    meanwhile.append(chained.revoke)
    broker.advance(120)
    assert [one.state for one in (*waits, *waits[1])] == ["REVOKED"] * 4
    assert [one.state for one in (*runs, *runs[2])] == ["SUCCESS", "REVOKED", "FAILURE", "REVOKED", "REVOKED"]
    first = chained.parent.parent
    assert [first.get(timeout=1), chained.parent.state, chained.state] == [1, "REVOKED", "REVOKED"]


def test_each_member_gets_the_result_before_the_group(broker: MemoryBroker) -> None:
    assert chain(add.s(4, 4), group(add.s(1), add.s(2)))().get() == [9, 10]
    assert chain(add.s(4, 4), group(add.s(1), add.s(2) | mul.s(2)), xsum.s())().get() == 29


def test_map_and_chunks(broker: MemoryBroker) -> None:
    assert xsum.map([[1, 2], [3, 4]])().get() == [3, 7]
    assert add.starmap(zip(range(3), range(3), strict=True))().get() == [0, 2, 4]
    assert add.chunks(zip(range(5), range(5), strict=True), 2)().get() == [[0, 2], [4, 6], [8]]


def test_errbacks(broker: MemoryBroker) -> None:
    result = (add.s(1, 1) | fail.s().link_error(notify.si("ana")))()
    with pytest.raises(TaskFailed, match="no 2"):
        result.get()
    broker.run_until_idle()
    (rescue,) = [info for info in broker.client.list().tasks if info.type.endswith("notify")]
    assert app.AsyncResult(rescue.id).get() == "ana: no 2"


def test_invalid_canvas_is_rejected() -> None:
    with pytest.raises(Unsupported, match=r"handler.si\(...\)"):
        add.s(1, 1).link_error(notify.s("ana"))
    with pytest.raises(InvalidRequest, match="must be a signature"):
        group([add])
    with pytest.raises(InvalidRequest, match="needs a body"):
        chord([add.s(1, 1)]).apply_async()
    with pytest.raises(Unsupported, match=r"set\(countdown=...\)"):
        group(add.s(1, 1)).apply_async(countdown=60)
    with pytest.raises(Unsupported, match=r"task\.s\(\.\.\.\) \| next\.s\(\)"):
        add.s(1, 1).link(add.s(1))


@pytest.mark.parametrize("option", ["link_error", "link", "routing_key", "serializer"])
def test_a_canvas_does_not_advise_an_option_that_signatures_reject(option: str) -> None:
    with pytest.raises(Unsupported) as of_signature:
        add.s(1, 1).apply_async(**{option: "x"})
    with pytest.raises(Unsupported) as of_chain:
        (add.s(1, 1) | add.s(1)).apply_async(**{option: "x"})
    assert of_chain.value.message == of_signature.value.message


@pytest.mark.parametrize("make", [chain, group, lambda first, second: chord([first], second)])
def test_the_errback_of_a_canvas_runs(broker: MemoryBroker, make: Callable[..., Any]) -> None:
    make(fail.si(1), add.si(1, 1)).on_error(xsum.si([1, 2]))()
    broker.run_until_idle()
    assert [info.state for info in broker.client.list().tasks if info.type.endswith("xsum")] == ["completed"]


@pytest.mark.parametrize(
    "canvas", [group(), group([]), xsum.map([]), add.starmap([]), add.chunks([], 2)], ids=lambda _canvas: ""
)
def test_empty_group_needs_no_broker(canvas: Any) -> None:
    result = canvas.delay()
    assert (result.get(), result.join(), list(result), len(result), result.completed_count()) == ([], [], [], 0, 0)
    assert (result.ready(), result.successful(), result.failed(), result.waiting()) == (True, True, False, False)
    assert (result.revoke(), result.forget(), result.parent, result.traceback) == (None,) * 4
    assert result
    assert result != canvas.delay()


@pytest.mark.parametrize(
    ("canvas", "expected"),
    [
        (chord([], xsum.s()), 0),
        (chord([], add.si(1, 2)), 3),
        (group([]) | xsum.s(), 0),
        (xsum.map([]) | xsum.s() | add.s(1), 1),
        (chord([], group(xsum.s())), [0]),
        (group(chord([], xsum.s()), add.s(1, 2)), [0, 3]),
        (chain(add.s(1, 2), chord([], xsum.s())), 0),
        (chain(add.s(1, 2), chord([], add.si(3, 4))), 7),
        (add.s(1, 2) | group([]) | xsum.s() | add.s(1), 1),
    ],
)
def test_empty_header_passes_an_empty_list(broker: MemoryBroker, canvas: Any, expected: Any) -> None:
    assert canvas().get() == expected


def test_empty_chord_waits_for_the_previous_task(broker: MemoryBroker) -> None:
    with pytest.raises(TaskFailed):
        (fail.s(1) | group([]) | xsum.s())().get()


@pytest.mark.parametrize(
    "build",
    [
        chain,
        lambda: add.s(1, 2) | group([]),
        lambda: chain(add.s(1, 2), group([]), xsum.s()),
        lambda: group(group([]), add.s(1, 2)),
    ],
)
def test_ambiguous_empty_canvas_is_rejected(broker: MemoryBroker, build: Callable[[], Any]) -> None:
    with pytest.raises(InvalidRequest):
        build()()
