"""Canvas: Designing Work-flows."""

import io

import pytest
from celery import chain, chord, group, signature
from celery.canvas import StampingVisitor
from celery.exceptions import ChordError
from celery.result import GroupResult

from tests.integration.celery_guide.conftest import GuideApp

TIMEOUT_S = 30


def test_signatures(page: GuideApp) -> None:
    assert signature(page.add.name, args=(2, 2), countdown=0).delay().get(timeout=TIMEOUT_S) == 4
    sig = page.add.signature((2, 2), {"debug": True}, countdown=10)
    assert (sig.args, sig.kwargs, sig.options) == ((2, 2), {"debug": True}, {"countdown": 10})
    assert sig.apply_async(countdown=0).get(timeout=TIMEOUT_S) == ["debug", 4]
    assert page.add.s(2, 2)() == 4
    assert page.add.s(2, 2).set(countdown=0).delay().get(timeout=TIMEOUT_S) == 4
    assert ~page.add.s(2, 2) == 4


def test_partials(page: GuideApp) -> None:
    assert page.subtract.s(10).delay(30).get(timeout=TIMEOUT_S) == 20
    assert page.subtract.s(10).apply_async((30,)).get(timeout=TIMEOUT_S) == 20
    assert page.add.s(2, 2).delay(debug=True).get(timeout=TIMEOUT_S) == ["debug", 4]
    assert page.add.s(2).clone(args=(4,), kwargs={"debug": True}).delay().get(timeout=TIMEOUT_S) == ["debug", 6]
    immutable = page.add.apply_async((2, 2), link=page.mul.si(3, 3))
    immutable.get(timeout=TIMEOUT_S)
    assert immutable.children[0].get(timeout=TIMEOUT_S) == 9


@pytest.mark.short
def test_chains(page: GuideApp) -> None:
    add, mul = page.add, page.mul
    result = chain(add.s(4, 4), mul.s(8), mul.s(10))()
    assert result.get(timeout=TIMEOUT_S) == 640
    assert (result.parent.get(timeout=TIMEOUT_S), result.parent.parent.get(timeout=TIMEOUT_S)) == (64, 8)
    assert (add.s(2, 2) | add.s(4) | add.s(8))().get(timeout=TIMEOUT_S) == 16
    assert (add.si(2, 2) | add.si(4, 4) | add.si(8, 8))().get(timeout=TIMEOUT_S) == 16
    assert (add.s(4) | mul.s(8))(16).get(timeout=TIMEOUT_S) == 160
    assert (add.s(4, 16) | mul.s(2) | (add.s(4) | mul.s(8)))().get(timeout=TIMEOUT_S) == 352


def test_the_graph_of_a_chain(page: GuideApp) -> None:
    first = page.add.s(2, 2)
    first.link(page.mul.s(4))
    result = first.delay()
    result.get(timeout=TIMEOUT_S)
    result.children[0].get(timeout=TIMEOUT_S)
    assert [value for _result, value in result.collect()] == [4, 16]
    last = chain(page.add.s(4, 4), page.mul.s(8), page.mul.s(10))()
    for step in (last, last.parent, last.parent.parent):  # Celery sends the next task before it stores a result.
        step.get(timeout=TIMEOUT_S)
    dot = io.StringIO()
    last.parent.parent.graph.to_dot(dot)
    assert dot.getvalue().count("->") == 2


def test_a_chain_that_fails(page: GuideApp) -> None:
    result = (page.fail.s() | page.add.s(1)).on_error(page.on_error.s()).delay()
    with pytest.raises(ValueError, match="something something"):
        result.get(timeout=TIMEOUT_S)
    page.wait_for_log("raised ValueError")


@pytest.mark.short
def test_groups(page: GuideApp) -> None:
    result = group(page.add.s(i, i) for i in range(10))()
    assert result.get(timeout=TIMEOUT_S) == result.join(timeout=TIMEOUT_S) == list(range(0, 20, 2))
    assert (result.ready(), result.successful(), result.failed(), result.waiting(), result.completed_count()) == (
        True,
        True,
        False,
        False,
        10,
    )
    mixed = group(page.add.s(1, 1), page.fail.s())()
    values = mixed.get(timeout=TIMEOUT_S, propagate=False)
    assert (values[0], type(values[1])) == (2, ValueError)
    assert (mixed.ready(), mixed.successful(), mixed.failed(), mixed.completed_count()) == (True, False, True, 1)


def test_group_result_is_saved_and_restored(page: GuideApp) -> None:
    result = group(page.add.s(2, 2), page.add.s(4, 4))()
    result.save()
    restored = GroupResult.restore(result.id)
    assert restored == result
    assert restored.get(timeout=TIMEOUT_S) == [4, 8]
    result.delete()
    assert GroupResult.restore(result.id) is None


def test_a_group_of_one_in_a_chain(page: GuideApp) -> None:
    assert chain(group(page.add.s(1, 1)), page.add.s(2))().get(timeout=TIMEOUT_S) == 4


def test_errbacks_of_a_group_are_called_for_each(page: GuideApp) -> None:
    failing = group(page.fail.s(), page.fail.s())
    failing.link_error(page.on_error.s())
    for result in failing().results:
        page.wait_for_log(f"{result.id} raised ValueError")


@pytest.mark.short
def test_chords(page: GuideApp) -> None:
    add, tsum = page.add, page.tsum
    assert chord((add.s(i, i) for i in range(100)), tsum.s())().get(timeout=TIMEOUT_S) == 9900
    assert chord([add.s(i, i) for i in range(10)])(tsum.s()).get(timeout=TIMEOUT_S) == 90
    assert (group(add.s(i, i) for i in range(10)) | tsum.s())().get(timeout=TIMEOUT_S) == 90
    assert chord([add.s(1, 1), add.s(2, 2)], add.si(7, 7)).apply_async().get(timeout=TIMEOUT_S) == 14
    result = (add.s(4, 4) | group(add.si(i, i) for i in range(10)))()
    assert (result.get(timeout=TIMEOUT_S), result.parent.get(timeout=TIMEOUT_S)) == (list(range(0, 20, 2)), 8)
    assert chain(add.s(4, 4), group(add.s(1), add.s(2)), tsum.s(), add.s(1))().get(timeout=TIMEOUT_S) == 20


def test_a_chord_that_fails(page: GuideApp) -> None:
    failing = page.fail.s()
    failing.freeze()
    body = page.tsum.s().on_error(page.on_error.s())
    result = chord([page.add.s(4, 4), failing, page.add.s(8, 8)])(body)
    with pytest.raises(ChordError, match=rf"Dependency {failing.id} raised ValueError\('something something'"):
        # A new handle raises the chord's error instead of the header task's.
        page.app.AsyncResult(result.id).get(timeout=TIMEOUT_S)
    page.wait_for_log(f"{result.id} raised ChordError")
    result = chord([page.fail.s(), page.add.s(1, 1)])(page.tsum.s().on_error(page.on_error_by_id.s()))
    page.wait_for_log(f"{result.id} has failed")


def test_map_starmap_and_chunks(page: GuideApp) -> None:
    assert ~page.tsum.map([list(range(10)), list(range(100))]) == [45, 4950]
    assert ~page.add.starmap(zip(range(10), range(10), strict=True)) == list(range(0, 20, 2))
    pairs = list(zip(range(20), range(20), strict=True))
    chunks = [list(range(0, 20, 2)), list(range(20, 40, 2))]
    assert page.add.chunks(pairs, 10)().get(timeout=TIMEOUT_S) == chunks
    assert page.add.chunks(pairs, 10).group().skew(start=0, stop=1, step=0.1)().get(timeout=TIMEOUT_S) == chunks


def test_a_task_that_is_replaced(page: GuideApp) -> None:
    assert page.replaced.delay(1, 2).get(timeout=TIMEOUT_S) == 30
    assert chord([page.replaced.s(1, 2), page.add.s(1, 1)])(page.tsum.s()).get(timeout=TIMEOUT_S) == 32


def test_header_task_adds_to_its_chord(page: GuideApp) -> None:
    assert chord([page.grows.s(1), page.grows.s(2)])(page.tsum.s()).get(timeout=TIMEOUT_S) == 9


class InGroup(StampingVisitor):
    def on_signature(self, sig: object, **headers: object) -> dict[str, object]:
        return {"monitoring_id": "m-1", "stamped_headers": ["monitoring_id"]}


def test_stamps(page: GuideApp) -> None:
    first = page.add.si(2, 2)
    result = first.freeze()
    both = group(first, page.add.si(3, 3))
    both.stamp(stamp="your_custom_stamp")
    assert both.apply_async().get(timeout=TIMEOUT_S) == [4, 6]
    assert result._get_task_meta()["stamp"] in ("your_custom_stamp", ["your_custom_stamp"])
    visited = page.add.si(2, 2)
    visited.stamp(visitor=InGroup())
    seen = visited.delay()
    seen.get(timeout=TIMEOUT_S)
    assert seen._get_task_meta()["monitoring_id"] in ("m-1", ["m-1"])
    assert (seen.name, seen.args, seen.queue) == (page.add.name, [2, 2], "canvas")
