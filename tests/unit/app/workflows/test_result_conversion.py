"""Results are converted to the declared type, whether they come from a task, a group or a returned workflow."""

import collections
import dataclasses
from collections.abc import AsyncIterable, Collection, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Annotated, Any, NamedTuple, Optional, TypedDict

import attrs
import pydantic
import pytest

from tq import After, App, InvalidRequest, RemoteError, Retry, TaskFailed, Workflow, group
from tq.testing import MemoryBroker, memory_broker

app = App()
once = Retry(max_attempts=1)


@dataclasses.dataclass(frozen=True)
class Page:
    url: str
    words: int = 0


@attrs.frozen
class Row:
    url: str
    words: int = 0


class Model(pydantic.BaseModel):
    url: str
    words: int = 0


class Typed(TypedDict):
    url: str
    words: int


class Three(NamedTuple):
    first: str
    second: str
    third: str


class Words(pydantic.RootModel[list[str]]):
    pass


Json = dict[str, "Json"] | list["Json"] | str | int | None


@app.task(retry=once)
def word(text: str) -> str:
    if not text:
        raise ValueError("empty")
    return text


@app.task
def page(text: str) -> Page:
    return Page(text, len(text))


@app.task
def size(text: str) -> int:
    return len(text)


@app.task
def nothing(text: str) -> None: ...


@app.task
def raw(text: str) -> bytes:
    return text.encode()


@app.task
def untyped(text):  # type: ignore[no-untyped-def]
    return text


@app.task
def words(text: str) -> list[str]:
    return text.split()


WORDS = "a b a"
CASES: list[tuple[Any, Any, Any]] = [
    (list[str], word, ["a", "b", "a"]),
    (list, word, ["a", "b", "a"]),
    (Any, word, ["a", "b", "a"]),
    (object, word, ["a", "b", "a"]),
    (Sequence[str], word, ["a", "b", "a"]),
    (Collection[str], word, ["a", "b", "a"]),
    (set[str], word, {"a", "b"}),
    (frozenset[str], word, frozenset({"a", "b"})),
    (AbstractSet[str], word, frozenset({"a", "b"})),
    (tuple[str, ...], word, ("a", "b", "a")),
    (tuple, word, ("a", "b", "a")),
    (tuple[str, str, str], word, ("a", "b", "a")),
    (collections.deque[str], word, collections.deque(["a", "b", "a"])),
    (list[str] | None, word, ["a", "b", "a"]),
    (Optional[set[str]], word, {"a", "b"}),  # noqa: UP045  # the older spelling must work too
    (Sequence[str] | None, word, ["a", "b", "a"]),
    (int | set[str], word, {"a", "b"}),
    (dict[str, int] | tuple[str, ...], word, ("a", "b", "a")),
    (list[int] | list[str], word, ["a", "b", "a"]),
    (list[str | None], word, ["a", "b", "a"]),
    (Annotated[set[str], "of people"], word, {"a", "b"}),
    (Json, word, ["a", "b", "a"]),
    (Three, word, Three("a", "b", "a")),
    (Words, word, Words(["a", "b", "a"])),
    (set[Page], page, {Page("a", 1), Page("b", 1)}),
    (list[Page], page, [Page("a", 1), Page("b", 1), Page("a", 1)]),
    (list[Row], page, [Row("a", 1), Row("b", 1), Row("a", 1)]),
    (list[Model], page, [Model(url="a", words=1), Model(url="b", words=1), Model(url="a", words=1)]),
    (list[Typed], page, [{"url": "a", "words": 1}, {"url": "b", "words": 1}, {"url": "a", "words": 1}]),
    (list[Page | RemoteError], page, [Page("a", 1), Page("b", 1), Page("a", 1)]),
    (list[None], nothing, [None, None, None]),
    (set[int | None], nothing, {None}),
    (list[bytes], raw, [b"a", b"b", b"a"]),
    (tuple[float, ...], size, (1, 1, 1)),
    (set[str], untyped, {"a", "b"}),
]


def taking(hint: Any, received_values: list[Any], name: str) -> Any:
    """Return a task whose parameter has this type hint."""

    def takes(values: Any) -> None:
        received_values.append(values)

    takes.__annotations__["values"] = hint
    return app.task(name=name, retry=once)(takes)


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker, app.use(broker.client):
        yield broker


@pytest.mark.parametrize(("number", "hint", "call", "expected"), [(n, *case) for n, case in enumerate(CASES)])
def test_group_results_get_the_declared_type(
    broker: MemoryBroker, number: int, hint: Any, call: Any, expected: Any
) -> None:
    received_values: list[Any] = []
    step = taking(hint, received_values, f"takes-{number}")
    broker.worker(app)
    calls = group(call.task(text) for text in WORDS.split())
    calls.then(step).submit().result()
    by_client = calls.submit()
    broker.client.wait(broker.client.submit(step.name, b"{}", depends_on=[After(by_client.id, result_to="values")]).id)
    assert received_values == [expected, expected]
    assert [type(one) for one in received_values] == [type(expected)] * 2


SINGLE: list[tuple[Any, Any, Any]] = [
    (set[str], words, {"a", "b"}),
    (tuple[str, ...], words, ("a", "b", "a")),
    (tuple[str, str, str], words, ("a", "b", "a")),
    (Iterable[str], words, ["a", "b", "a"]),
    (list[str] | None, words, ["a", "b", "a"]),
    (Page | RemoteError, page, Page(WORDS, 5)),
    (Row, page, Row(WORDS, 5)),
    (dict[str, Any], page, {"url": WORDS, "words": 5}),
    (int | None, nothing, None),
]


@pytest.mark.parametrize(("number", "hint", "call", "expected"), [(n, *case) for n, case in enumerate(SINGLE)])
def test_task_result_gets_the_declared_type(
    broker: MemoryBroker, number: int, hint: Any, call: Any, expected: Any
) -> None:
    received_values: list[Any] = []
    step = taking(hint, received_values, f"takes-one-{number}")
    broker.worker(app)
    call.task(WORDS).then(step).submit().result()
    assert received_values == [expected]
    assert type(received_values[0]) is type(expected)


def test_nested_group_results_get_the_declared_type(broker: MemoryBroker) -> None:
    received_values: list[Any] = []
    rows = group(group(word.task(text) for text in line.split()) for line in ("a a", "", "b"))
    expected: list[tuple[Any, Any]] = [
        (list[set[str]], [{"a"}, set(), {"b"}]),
        (set[tuple[str, ...]], {("a", "a"), (), ("b",)}),
        (tuple[list[str], list[str], set[str]], (["a", "a"], [], {"b"})),
        (Json, [["a", "a"], [], ["b"]]),
        (list[list[str] | None], [["a", "a"], [], ["b"]]),
    ]
    steps = [taking(hint, received_values, f"takes-rows-{number}") for number, (hint, _) in enumerate(expected)]
    broker.worker(app)
    for step in steps:
        rows.then(step).submit().result()
    assert received_values == [value for _, value in expected]


def test_errors_are_kept_among_values(broker: MemoryBroker) -> None:
    received_values: list[Any] = []
    hints = (list[str | RemoteError], set[str | RemoteError], tuple[str, RemoteError], list, list[str])
    steps = [taking(hint, received_values, f"takes-errors-{number}") for number, hint in enumerate(hints)]
    broker.worker(app)
    calls = group([word.task("a"), word.task("")], failed="keep")
    for step in steps:
        calls.then(step).submit().result()
    assert [sorted([getattr(one, "message", one) for one in values]) for values in received_values] == [
        ["a", "empty"]
    ] * len(hints)


@app.task(retry=once)
def crawl(site: str) -> Workflow[list[Page]]:
    return group(page.task(f"{site}/{name}") for name in "ab")


@app.task(retry=once)
def tried(texts: str) -> Workflow[list[str | RemoteError]]:
    return group([word.task(text) for text in texts.split(",")], failed="keep")


@app.task(retry=once)
def distinct(texts: str) -> Workflow[set[str]]:
    return group(word.task(text) for text in texts.split(","))  # type: ignore[return-value]


@app.task(retry=once)
def wrong(text: str) -> Workflow[Page]:
    return word.task(text)  # type: ignore[return-value]


@app.task
def count(pages: set[Page]) -> int:
    return len(pages)


def test_delegated_group_result_gets_the_declared_type(broker: MemoryBroker) -> None:
    broker.worker(app)
    assert crawl.submit("x").result() == [Page("x/a", 3), Page("x/b", 3)]
    assert crawl.task("x").then(count).submit().result() == 2  # type: ignore[call-overload]
    assert distinct.submit("a,b,a").result() == {"a", "b"}
    first, second = tried.submit("a,").result()
    assert (first, type(second)) == ("a", RemoteError)
    with pytest.raises(TaskFailed, match=r"workflow's result is str, .* is Page"):
        wrong.submit("a").result()


def test_single_member_group_from_the_low_level_client(broker: MemoryBroker) -> None:
    """Its only result looks like the result of a task."""
    received_values: list[Any] = []
    step = taking(set[str], received_values, "takes-of-one")
    broker.worker(app)
    alone = group([word.task("a")]).submit()
    broker.client.wait(broker.client.submit(step.name, b"{}", depends_on=[After(alone.id, result_to="values")]).id)
    assert received_values == [{"a"}]


def test_task_error_is_passed_if_the_type_allows_it(broker: MemoryBroker) -> None:
    received_values: list[Any] = []
    steps = [taking(hint, received_values, f"takes-error-{hint}") for hint in (str | RemoteError, str)]
    broker.worker(app)
    failed = word.submit("")
    fits, refused = (
        app.handle(broker.client.submit(step.name, b"{}", depends_on=[After(failed.id, "done", result_to="values")]).id)
        for step in steps
    )
    fits.result()
    assert [one.message for one in received_values] == ["empty"]
    with pytest.raises(
        TaskFailed, match=r"argument 'values' needs the result of task .*, which is dead: ValueError: empty"
    ):
        refused.result()


@app.task
async def read(pages: AsyncIterable[str], more: str = "") -> list[str]:
    return [one async for one in pages] + [more]


def test_iterable_parameter_alongside_another_input(broker: MemoryBroker) -> None:
    broker.worker(app)
    calls, other = group([word.task("a"), word.task("b")]).submit(), word.submit("c")
    edges = [After(calls.id, result_to="pages"), After(other.id, result_to="more")]
    task = broker.client.submit(read.name, b"{}", depends_on=edges)
    assert app.handle(task.id).result() == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("calls", "hint"),
    [
        ([word], str),
        ([word], Page),
        ([word], dict[str, str]),
        ([word], set[int]),
        ([word], list[Page]),
        ([page], list[str]),
        ([word, word], tuple[str]),
        ([word, size], tuple[int, str]),
        ([word, size], list[str]),
        ([nothing], list[int]),
        ([raw], list[str]),
        (word, Page),
        (word, set[str]),
        (page, str),
        (page, list[Page]),
        (page, tuple[str, int]),
        (words, AsyncIterable[str]),
        (words, set[int]),
        (words, Page),
        (size, str | Page),
    ],
    ids=str,
)
def test_incompatible_types_are_rejected_when_chaining(calls: Any, hint: Any) -> None:
    own_app = App()

    def takes(values: Any) -> None: ...

    takes.__annotations__["values"] = hint
    step = own_app.task(takes)
    flow = group(call.task("a") for call in calls) if isinstance(calls, list) else calls.task("a")
    with pytest.raises(InvalidRequest, match=r"returns .*, but argument 'values' of .* is "):
        flow.then(step)


def test_wrong_result_count_is_reported() -> None:
    own_app = App()

    @own_app.task
    def pair(both: tuple[str, str]) -> None: ...

    with pytest.raises(
        InvalidRequest, match=r"returns list\[str\] with 3 items, but argument 'both' .* is tuple\[str, str\]"
    ):
        group(word.task(text) for text in "abc").then(pair)


def test_undeclared_error_type_is_rejected_with_advice(broker: MemoryBroker) -> None:
    @app.task(retry=once, name="tried-untyped")
    def untyped() -> Any:
        return group([word.task("")], failed="keep")

    broker.worker(app)
    with pytest.raises(TaskFailed, match=r"list\[str \| RemoteError\]"):
        untyped.submit().result()
