"""Code that type checkers must accept, with the types that they must infer. ``test_typing.py`` checks it."""

from collections.abc import AsyncIterable, Callable, Coroutine, Iterable
from typing import Any, assert_type

from tq import (
    App,
    AsyncTask,
    BoundTask,
    Codec,
    Group,
    GroupHandle,
    JsonCodec,
    Priority,
    RemoteError,
    Retry,
    Task,
    TaskHandle,
    Unique,
    Workflow,
    WorkflowHandle,
    as_completed,
    current,
    group,
)
from tq.client.models import Explanation, TaskInfo

app = App("127.0.0.1:7379", codec=JsonCodec())


@app.task
def bare(to: str, body: str = "", *, urgent: bool = False) -> int:
    return len(to)


@app.task(queue="mail", priority=Priority.HIGH, retry=Retry(max_attempts=8), timeout=30, tags=["a"], headers={"a": "b"})
def with_options(to: str) -> list[str]:
    return [to]


@app.task
async def coroutine(url: str) -> dict[str, int]:
    return {url: 1}


@app.task(runtime="asyncio", retry_on=(ConnectionError, TimeoutError), give_up_on=lambda error: "404" in str(error))
async def coroutine_with_options(url: str) -> bytes:
    return b""


@app.task()
def nothing() -> None: ...


@app.task(unique=lambda user: Unique(f"user:{user}", during="pending"), codec=JsonCodec(), executor="process")
def many(*users: int, **more: str) -> None: ...


@app.task(tags=lambda customer, lines: [customer, "invoice"], concurrency_key=lambda customer: customer)
def with_tags(customer: str, lines: int = 1) -> None: ...


assert_type(bare("a", urgent=True), int)
assert_type(bare.submit("a", body="b", urgent=True), TaskHandle[int])
assert_type(bare.submit("a").result(), int)
assert_type(bare.submit("a").result(timeout=5), int)
assert_type(bare.submit("a").status(), TaskInfo)
assert_type(bare.submit("a").cancel(wait=5), str)
assert_type(bare.submit("a").explain(), Explanation)
assert_type(bare.submit("a").id, str)
assert_type(bare.submit_many([("a",), {"to": "b"}, ("c", "d")]), list[TaskHandle[int]])
assert_type(bare.submit_many(("a",) for _ in range(3)), list[TaskHandle[int]])
assert_type(bare.handle("0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"), TaskHandle[int])
assert_type(bare.options(delay=60, unique="k", priority=210).submit("a"), TaskHandle[int])
assert_type(bare.options(timeout=None).options(queue="q").submit("a", "b").result(), int)
assert_type([handle.result() for handle in as_completed([bare.submit("a")], timeout=5)], list[int])
assert_type(with_options("a"), list[str])
assert_type(with_options.submit(to="a").result(), list[str])
assert_type(coroutine.submit("a").result(), dict[str, int])
made: Coroutine[Any, Any, dict[str, int]] = coroutine("a")
assert_type(coroutine_with_options.submit("a"), TaskHandle[bytes])
assert_type(nothing.submit(), TaskHandle[None])
assert_type(with_tags.options(tags=["once"]).submit("ana"), TaskHandle[None])
assert_type(app.handle("x"), TaskHandle[Any])
many.submit(1, 2, a="b")


async def awaited() -> None:
    async with app:
        assert_type(await coroutine("a"), dict[str, int])
        assert_type(await coroutine.asubmit("a"), TaskHandle[dict[str, int]])
        assert_type(await (await bare.asubmit("a", "b")).aresult(timeout=5), int)
        assert_type(await bare.options(delay=1).asubmit_many([("a",)]), list[TaskHandle[int]])
        assert_type(await (await nothing.asubmit()).astatus(), TaskInfo)


def takes_a_task(task: Task[[str], list[str]], other: AsyncTask[[str], bytes], any_task: BoundTask[..., Any]) -> None:
    takes_a_function(task)
    assert_type(task.submit("a"), TaskHandle[list[str]])
    any_task.submit(1, 2, 3)


def takes_a_function(function: Callable[[str], list[str]]) -> None:
    """A task must be accepted wherever a callable with its signature is."""


takes_a_task(with_options, coroutine_with_options, bare)


class Reversed:
    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return "text/plain", repr(value).encode()

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return data


codec: Codec = Reversed()
App(codec=Reversed())


@app.task
def fetch(url: str) -> bytes:
    return b""


@app.task
def parse(page: bytes) -> dict[str, int]:
    return {}


@app.task
def store(rows: dict[str, int], table: str) -> int:
    return 1


@app.task
def half(number: float, times: int = 1) -> float:
    return 1.5


@app.task
async def noted(value: object, text: str) -> None: ...


assert_type(fetch.task("a"), Workflow[bytes])
assert_type(fetch.task("a").then(parse).then(store, table="pages"), Workflow[int])
assert_type(fetch.task("a").then(parse).then(store, "pages").submit(), WorkflowHandle[int])
assert_type(fetch.task("a").then(parse).then(store, "pages").then(half).submit().result(), float)
assert_type(fetch.task("a").then(noted, "x").then(nothing.task()), Workflow[None])
assert_type(bare.task("a").then(half.options(delay=60), 5).then(half, times=2), Workflow[float])
assert_type(bare.task("a").then(store, {"a": 1}, result_to="table"), Workflow[int])
assert_type(fetch.task("a").on_failure(bare, "a", urgent=True).then(parse), Workflow[dict[str, int]])


@app.task
def total(numbers: Iterable[float], more: int = 0) -> float:
    return 1.5


@app.task
async def counted(numbers: AsyncIterable[int]) -> int:
    return 1


group_of_int = group(bare.task(name) for name in "abc")
assert_type(group_of_int, Group[int])
assert_type(group_of_int.submit(), GroupHandle[int])
assert_type(group_of_int.submit().results(), list[int])
assert_type(group_of_int.submit().results(5, failed="keep"), list[int | RemoteError])
assert_type(group_of_int.then(total, more=2).submit().result(), float)
assert_type(group_of_int.then(counted).then(half), Workflow[float])
assert_type(fetch.task("a").then(group_of_int).submit().results(), list[int])
assert_type(group([fetch.task("a").then(parse)], failed="keep"), Group[dict[str, int] | RemoteError])
assert_type(group([fetch.task("a").then(parse)], failed="skip"), Group[dict[str, int]])


@app.task
def people(names: set[int] | None, more: int = 0) -> int:
    return 1


@app.task
def fixed(names: frozenset[int]) -> int:
    return 1


@app.task
def pair(both: tuple[int, int]) -> int:
    return 1


@app.task
def mixed(both: tuple[int, bytes]) -> int:
    return 1


@app.task
def kept(both: list[int | RemoteError]) -> int:
    return 1


assert_type(group_of_int.then(people, more=2), Workflow[int])
assert_type(group_of_int.then(fixed), Workflow[int])
assert_type(group_of_int.then(pair), Workflow[int])
assert_type(group([bare.task("a"), fetch.task("a")]).then(mixed), Workflow[int])
assert_type(group((bare.task(name) for name in "abc"), failed="keep").then(kept), Workflow[int])
assert_type(current().group.submit(group_of_int), GroupHandle[int])
assert_type(current().group.submit(group_of_int.then(total)), WorkflowHandle[float])


@app.task
def outline(text: str) -> int | Workflow[int]:
    return group_of_int.then(total).then(bare_int) if text else 0


@app.task
def bare_int(number: float) -> int:
    return 1


@app.task
def all_left(text: str) -> Workflow[int]:
    return bare.task(text)


@app.task
async def all_left_later(text: str) -> Workflow[int]:
    return bare.task(text)


assert_type(outline.submit("a").result(), int)
assert_type(all_left.submit("a").result(), int)
assert_type(all_left_later.submit("a").result(), int)
assert_type(all_left.task("a").then(half), Workflow[float])
