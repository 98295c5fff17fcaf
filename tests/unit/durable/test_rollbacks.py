"""A child runs on the release whose result its parent can read, and an undecodable result pauses the parent."""

import enum
import sys
from collections.abc import AsyncIterable, Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import make_dataclass
from functools import partial
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import pydantic
import pytest

from tests.unit.cli.fake import run
from tq import After, App, Finished, JsonCodec, Workflow, group, limits, sleep, step
from tq.broker.handlers.reads import ReadHandlers
from tq.model import result_hashes
from tq.serialization.type_hashes import hash_result_type
from tq.statemachine.table_scan import scan as scan_rows
from tq.store import keys
from tq.store.tables import Table
from tq.testing import cluster, memory_broker


@step
def reserve() -> None: ...


@step
def scan() -> None: ...


def build_dataclass(field: str) -> tuple[Any, Any]:
    """Return a class and an instance. The field `more` is a compatible addition to `flagged`."""
    cls = make_dataclass("Parsed", [("flagged", bool), (field, int, 0)] if field == "more" else [(field, bool)])
    return cls, cls(True)


def build_model(field: str) -> tuple[Any, Any]:
    fields: dict[str, Any] = {field: (bool, False)}
    cls = pydantic.create_model("Parsed", **fields)
    return cls, cls(**{field: True})


def build_enum(field: str) -> tuple[Any, Any]:
    cls: Any = enum.Enum("Parsed", ["flagged", "clean"] if field == "flagged" else [field, "flagged", "clean"])  # type: ignore[misc]
    return cls, cls.flagged


class Release:
    """An app whose durable task awaits a parser in the given ``form``. ``runs`` lists the parser's releases."""

    def __init__(
        self,
        name: str,
        runs: list[str],
        form: str = "call",
        field: str = "flagged",
        result: Callable[[str], tuple[Any, Any]] = build_dataclass,
        *,
        has_scan: bool = False,
        child_step: Callable[[], None] = reserve,
    ) -> None:
        self.app = app = App()
        Parsed, value = result(field)
        options: dict[str, Any] = {"delay": 20}
        if form == "limited":
            options |= {"limits": [app.limit("parser", concurrency=1)], "concurrency_key": "k", "concurrency": 1}

        @app.task(name="parse", **options)
        def parse(number: int = 0) -> Parsed:  # type: ignore[valid-type]
            runs.append(name)
            return value  # type: ignore[no-any-return]

        @app.durable_task(name="parse_slowly")
        def parse_slowly() -> Parsed:  # type: ignore[valid-type]
            child_step()
            sleep(20)
            runs.append(name)
            return value  # type: ignore[no-any-return]

        @app.task(name="delegate")
        def delegate() -> Workflow[Parsed]:  # type: ignore[valid-type]
            return parse.task()

        @app.batch_task(name="parse_all", size=5, wait=1, limits=[app.limit("batches", concurrency=1)], delay=20)
        def parse_all(numbers: list[int]) -> list[Parsed]:  # type: ignore[valid-type]
            runs.append(name)
            return [value] * len(numbers)

        @app.task(name="judge")
        def judge(parsed: Parsed) -> bool:  # type: ignore[valid-type]
            return bool(parsed == value)

        forms: dict[str, Callable[[], bool]] = {
            "call": lambda: parse.task().result() == value,
            "limited": lambda: group([parse.task(1), parse.task(2)]).result() == [value, value],
            "handle": lambda: parse.submit().result() == value,
            "keyed": lambda: parse.options(idempotency_key="k").task().result() == value,
            "unique": lambda: parse.options(unique="k").task().result() == value,
            "group": lambda: group([parse.task(1), parse.task(2)]).result() == [value, value],
            "submit_many": lambda: all(each.result() == value for each in parse.submit_many([(1,), (2,)])),
            "batch": lambda: group([parse_all.task(1), parse_all.task(2)]).result() == [value, value],
            "chain": lambda: parse.task().then(judge).result(),
            "returned": lambda: delegate.task().result() == value,
            "returned later": lambda: delegate.options(delay=20).task().result() == value,
            "durable": lambda: parse_slowly.task().result() == value,
            "durable later": lambda: parse_slowly.options(delay=20).task().result() == value,
            "unread": lambda: bool(parse.submit().id),
        }

        @app.durable_task(name="ingest")
        def ingest() -> bool:
            if has_scan:
                scan()
            reserve()
            return forms[form]()

        self.ingest, self.parse = ingest, parse


@pytest.fixture
def broker() -> Iterator[Any]:
    with memory_broker() as broker:
        yield broker


def deploy(broker: Any, old: Release, new: Release, *fallbacks: Release) -> Any:
    """Begin a task on the old release, replace that release, and return the task's handle."""
    worker = broker.run(old.app)
    handle = old.ingest.submit()
    broker.advance(5)
    for each in fallbacks:
        broker.worker(each.app, fallback=True)
    broker.worker(new.app)
    worker.stop()
    return handle


FORMS = ["call", "limited", "handle", "keyed", "unique", "group", "submit_many", "chain", "returned"]
FORMS += ["returned later", "durable", "durable later", "batch"]


@pytest.mark.parametrize("form", FORMS)
def test_a_child_runs_on_the_release_whose_result_its_parent_can_read(broker: Any, form: str) -> None:
    runs: list[str] = []
    old, new = Release("old", runs, form), Release("new", runs, form, "flags", has_scan=True)
    assert deploy(broker, old, new, old).result(timeout=300) is True
    assert set(runs) == {"old"}
    if form != "keyed":  # The key would return the old task.
        runs.clear()
        assert new.ingest.submit().result(timeout=300) is True
        assert set(runs) == {"new"}


def build_parent(name: str, field: str, form: str, *, has_scan: bool, delays: tuple[int, ...]) -> Any:
    """Return a durable task that submits a parser for each delay, sleeps for 30 s, and then reads their results."""
    app, (Parsed, value) = App(), build_dataclass(field)

    @app.task(name="parse")
    def parse() -> Parsed:  # type: ignore[valid-type]
        return value  # type: ignore[no-any-return]

    @app.task(name="delegate")
    def delegate(delay: int) -> Workflow[Parsed]:  # type: ignore[valid-type]
        return parse.options(delay=delay).task()

    @app.durable_task(name="ingest")
    def ingest() -> str:
        calls = [delegate.task(each) if form == "returned" else parse.options(delay=each).task() for each in delays]
        handles: list[Any] = [group(calls).submit()] if form == "group" else [call.submit() for call in calls]
        if form == "read":
            handles[0].result()
        sleep(30)
        if has_scan:
            scan()
        for handle in handles:
            handle.result()
        return name

    return SimpleNamespace(app=app, ingest=ingest)


@pytest.mark.parametrize("has_scan", [True, False], ids=["added", "removed"])
@pytest.mark.parametrize(
    ("form", "delays"),
    [("handle", (delay,)) for delay in (1, 15, 45)] + [(form, (1, 15, 45)) for form in ("read", "group", "returned")],
)
def test_a_parent_with_unread_children_stays_with_their_release(
    broker: Any, form: str, delays: tuple[int, ...], has_scan: bool
) -> None:
    old = build_parent("old", "flagged", form, has_scan=not has_scan, delays=delays)
    new = build_parent("new", "flags", form, has_scan=has_scan, delays=delays)
    assert deploy(broker, old, new, old).result(timeout=300) == "old"


def test_a_parent_reaches_its_release_among_other_fallback_workers(broker: Any) -> None:
    old = build_parent("old", "flagged", "handle", has_scan=False, delays=(15,))
    new, *others = (build_parent(name, name, "handle", has_scan=True, delays=(15,)) for name in ("new", "a", "b"))
    assert deploy(broker, old, new, *others * 3, old).result(timeout=300) == "old"


@pytest.mark.parametrize(("form", "field"), [("handle", "flagged"), ("read", "more")])
def test_a_parent_moves_if_no_unread_child_has_another_type(broker: Any, form: str, field: str) -> None:
    old = build_parent("old", "flagged", form, has_scan=False, delays=(1,))
    new = build_parent("new", field, form, has_scan=True, delays=(1,))
    assert deploy(broker, old, new, old).result(timeout=300) == "new"


@pytest.mark.parametrize(("delay", "late_s"), [(45, 32), (15, 15)], ids=["parent moved", "child moved"])
def test_a_late_fallback_worker_does_not_separate_parent_and_child(broker: Any, delay: int, late_s: int) -> None:
    old = build_parent("old", "flagged", "handle", has_scan=False, delays=(delay,))
    new = build_parent("new", "flags", "handle", has_scan=late_s > 30, delays=(delay,))
    handle = deploy(broker, old, new)
    broker.advance(late_s)
    broker.worker(old.app, fallback=True)
    assert handle.result(timeout=300) == "new"


def test_a_child_follows_its_parent_through_a_deploy_and_its_rollback(broker: Any) -> None:
    old = build_parent("old", "flagged", "handle", has_scan=False, delays=(45,))
    new = build_parent("new", "flags", "handle", has_scan=True, delays=(45,))
    worker, handle = broker.run(old.app), old.ingest.submit()
    broker.advance(5)
    worker.stop()
    worker = broker.worker(new.app)
    broker.advance(32)
    broker.worker(new.app, fallback=True)
    broker.worker(old.app)
    worker.stop()
    assert handle.result(timeout=300) == "new"


@pytest.mark.parametrize(("form", "field"), [("call", "flagged"), ("returned", "flagged"), ("unread", "flags")])
def test_a_compatible_or_unread_child_runs_on_the_current_code(broker: Any, form: str, field: str) -> None:
    runs: list[str] = []
    old, new = Release("old", runs, form), Release("new", runs, form, field, has_scan=True)
    handle = deploy(broker, old, new, old)
    broker.advance(40)
    assert (handle.result(), runs) == (True, ["new"])


@pytest.mark.parametrize("counts", [(1, 1, 0), (1, 5, 0), (2, 3, 3)])
def test_a_child_reaches_its_release_among_other_fallback_workers(broker: Any, counts: tuple[int, ...]) -> None:
    runs: list[str] = []
    old, new = Release("old", runs), Release("new", runs, field="flags", has_scan=True)
    releases = old, Release("older", runs, field="older"), Release("oldest", runs, field="oldest")
    fallbacks = [release for release, count in zip(releases, counts, strict=True) for _ in range(count)]
    assert deploy(broker, old, new, *fallbacks).result(timeout=300) is True
    assert runs == ["old"]


def test_a_redirected_child_returns_to_the_current_code_when_its_worker_leaves(broker: Any) -> None:
    runs: list[str] = []
    old, new = Release("old", runs), Release("new", runs, field="flags")
    deploy(broker, old, new, Release("older", runs, field="older"))
    broker.advance(10)
    broker.worker(old.app, fallback=True).freeze()
    broker.advance(120)
    assert runs == ["new"]


def test_a_child_that_only_the_current_code_can_replay_finishes_there(broker: Any) -> None:
    runs: list[str] = []
    old, new = Release("old", runs, "durable later"), Release("new", runs, "durable later", "flags", child_step=scan)
    deploy(broker, old, new)
    broker.advance(40)
    broker.worker(old.app, fallback=True)
    broker.advance(40)
    assert runs == ["new"]


@pytest.mark.parametrize("result", [build_model, build_enum])
def test_a_renamed_default_field_or_a_renumbered_enum_is_another_type(broker: Any, result: Any) -> None:
    runs: list[str] = []
    old, new = Release("old", runs, result=result), Release("new", runs, "call", "flags", result, has_scan=True)
    assert deploy(broker, old, new, old).result(timeout=300) is True
    assert runs == ["old"]


@pytest.mark.parametrize(
    ("form", "result"),
    [(form, build_dataclass) for form in ("call", "group", "submit_many", "returned")]
    + [(form, result) for form in ("call", "group") for result in (build_model, build_enum)],
)
def test_an_undecodable_result_pauses_its_parent_indefinitely(broker: Any, form: str, result: Any) -> None:
    runs: list[str] = []
    old, new = Release("old", runs, form, result=result), Release("new", runs, form, "flags", result, has_scan=True)
    handle = deploy(broker, old, new)
    broker.advance(40)
    broker.worker(old.app, fallback=True)
    broker.advance(700 if form == "call" and result is build_dataclass else 30)
    assert (set(runs), handle.status().durable_status) == ({"new"}, "paused")


@pytest.mark.roles(app="operator", reason="reads the diagnostics")
def test_diagnostics_show_why_a_running_fallback_worker_failed(broker: Any) -> None:
    runs: list[str] = []
    old, new = Release("old", runs), Release("new", runs, field="flags", has_scan=True)
    handle = deploy(broker, old, new)
    broker.advance(40)
    kept = broker.worker(old.app, fallback=True, name="kept")
    broker.advance(30)
    for arguments in (["doctor"], ["explain", handle.id]):
        text = " ".join(run(nullcontext(broker.client), *arguments).stdout.split())
        assert "fallback worker kept could not continue" in text
        assert "cannot decode the value of `parse`" in text
        assert "--fallback" not in text
    kept.stop()
    for arguments in (["doctor"], ["explain", handle.id]):
        assert "--fallback" in run(nullcontext(broker.client), *arguments).stdout


RECEIVERS = ["plain", "durable", "returned", "returned by a durable task", "batch", "hook", "stream"]


def build_receiver(form: str, field: str, runs: list[str]) -> tuple[App, Callable[[], Any]]:
    """Return an app with a task that receives a parser's result in a queue of its own, and a way to submit both."""
    app, (Parsed, value) = App(), build_dataclass(field)
    options: dict[str, Any] = {"name": "receive", "queue": "later"}
    declare: Any = app.durable_task if "durable" in form else app.task

    @app.task(name="parse", delay=5)
    def parse() -> Parsed:  # type: ignore[valid-type]
        return value  # type: ignore[no-any-return]

    def receive(parsed: Parsed) -> None:  # type: ignore[valid-type]
        runs.append(field)

    async def areceive(parsed: Parsed) -> None:  # type: ignore[valid-type]
        runs.append(field)

    def receive_all(parsed: list[Parsed]) -> None:  # type: ignore[valid-type]
        runs.append(field)

    def delegate() -> Workflow[list[Parsed]]:  # type: ignore[valid-type]
        runs.append(field)
        return group([parse.task()])

    async def areceive_all(parsed: list[Parsed]) -> None:  # type: ignore[valid-type]
        runs.append(field)

    def stream(parsed: Iterable[Parsed]) -> None:  # type: ignore[valid-type]
        runs.extend(field for _ in parsed)

    async def astream(parsed: AsyncIterable[Parsed]) -> None:  # type: ignore[valid-type]
        runs.extend([field async for _ in parsed])

    def hook(task: Finished[Any]) -> None:
        runs.append(field)

    async def ahook(task: Finished[Any]) -> None:
        runs.append(field)

    def hook_with_input(task: Finished[Any], parsed: Parsed) -> None:  # type: ignore[valid-type]
        runs.append(field)

    if form.startswith("returned"):
        return app, declare(**options)(delegate).submit
    if form == "hook with an input":

        @app.task(name="middle")
        def middle(parsed: Parsed) -> None: ...  # type: ignore[valid-type]

        app.on_finished(middle, **options)(hook_with_input)
        return app, parse.task().then(middle).submit
    if "hook" in form:
        app.on_finished(parse, **options)(ahook if "async" in form else hook)
        return app, parse.submit
    if "batch" in form:
        declare = partial(app.batch_task, size=5, wait=0)
    functions = {"async": areceive, "group": receive_all, "batch": receive_all, "async batch": areceive_all}
    functions |= {"stream": stream, "durable stream": stream, "async stream": astream}
    task = declare(**options)(functions.get(form, receive))
    return app, (group([parse.task()]) if form == "group" or "stream" in form else parse.task()).then(task).submit


def begin_receiver(broker: Any, form: str, runs: list[str]) -> tuple[App, App, str]:
    """Let the old release produce a result that is still to be received. Return both releases and the receiver's ID."""
    (old, submit), (new, _) = build_receiver(form, "flagged", runs), build_receiver(form, "flags", runs)
    workers = [broker.run(old, queues=[queue]) for queue in ("later", "default")]
    submit()
    for worker, seconds in zip(workers, (2, 10), strict=True):
        broker.advance(seconds)
        worker.stop()
    return old, new, next(iter(broker.client.list_all(type="receive"))).id


def replay(broker: Any, monkeypatch: pytest.MonkeyPatch, app: App) -> Any:
    monkeypatch.setitem(sys.modules, "release", SimpleNamespace(__name__="release", app=app))
    return run(nullcontext(broker.client), "replay", "release")


@pytest.mark.roles(app="operator", reason="runs `tq replay`, and resolves a pause")
@pytest.mark.parametrize(
    ("form", "remedy"),
    [(form, "fallback") for form in ("async", "group", "durable stream", "hook with an input")]
    + [(f"async {form}", "fallback") for form in ("batch", "hook", "stream")]
    + [(form, remedy) for form in RECEIVERS for remedy in ("fallback", "rollback", "skip", "cancel")],
)
def test_a_received_result_that_cannot_be_decoded_pauses_the_task(
    broker: Any, monkeypatch: pytest.MonkeyPatch, form: str, remedy: str
) -> None:
    runs: list[str] = []
    old, new, id = begin_receiver(broker, form, runs)
    worker = None
    for _state in ("unstarted", "paused"):
        if remedy == "fallback":
            earlier_runs = runs.copy()
            assert [replay(broker, monkeypatch, app).exit_code for app in (old, new)] == [0, 1]
            assert "durable" in form or runs == earlier_runs
            runs[:] = earlier_runs
        worker = worker or broker.run(new)
        broker.advance(10)
    assert broker.client.get(id).durable_status == "paused"
    if remedy == "skip":
        broker.client.resolve(id, "skip")
        broker.advance(10)
        assert "cannot be deserialized" in broker.client.get(id).error[1]
        assert broker.client.get(id).state == "dead"
    elif remedy == "cancel":
        broker.client.cancel(id)
        broker.advance(20)
        assert broker.client.get(id).state == "cancelled"
    else:
        if remedy == "rollback":
            worker.stop()
        broker.run(old, fallback=remedy == "fallback")
        assert (broker.client.wait(id, 120).state, runs) == ("completed", ["flagged"])


def test_only_the_items_with_an_undecodable_result_pause(broker: Any) -> None:
    app, batches = App(), []
    echo: Any = app.task(name="echo")(lambda value: value)

    @app.batch_task(size=4, wait=5, limits=[app.limit("sums", concurrency=1)])
    def add(numbers: list[int]) -> None:
        batches.append(sorted(numbers))

    broker.run(app)
    handles = [echo.task(value).then(add).submit() for value in ("one", 2, "three", 4)]
    broker.advance(400)
    assert [broker.client.get(handle.id).durable_status for handle in handles] == ["paused", None] * 2
    add.submit(5).result(timeout=60)
    assert batches == [[2, 4], [5]]


@pytest.mark.parametrize("form", ["chain", "hook", "group"])
def test_any_rejection_of_a_received_result_pauses_the_task(broker: Any, form: str) -> None:
    class Picky(JsonCodec):
        def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
            if data == b"7":
                raise KeyError("version")
            return super().decode(data, content_type, hint)

    app = App(codec=Picky())

    @app.task
    def count() -> int:
        return 7

    @app.task(name="receive" if form != "hook" else "unused")
    def receive(number: int) -> None: ...

    if form == "hook":
        app.on_finished(count, name="receive", queue="default")(lambda task: None)
    broker.run(app)
    if form == "group":  # As after a deploy that has changed the parameter's type.
        after = After(group([count.task()]).submit().id, result_to="number")
        broker.client.submit("receive", b"{}", content_type="application/json", depends_on=[after])
    else:
        (count.task() if form == "hook" else count.task().then(receive)).submit()
    broker.advance(10)
    assert [task.durable_status for task in broker.client.list_all(type="receive")] == ["paused"]


def test_the_tries_of_a_paused_stream_repeat_no_effects(broker: Any) -> None:
    app, seen = App(), []
    echo: Any = app.task(name="echo")(lambda value: value)

    @app.task
    def add(numbers: Iterable[int]) -> None:
        with suppress(Exception):
            for number in numbers:
                seen.append(number)

    broker.run(app)
    handle = group([echo.task(1), echo.task("two")]).then(add).submit()
    broker.advance(60)
    assert (broker.client.get(handle.id).divergence.tries > 1, seen) == (True, [1])


@pytest.mark.roles(app="operator", reason="runs `tq replay`")
@pytest.mark.parametrize("form", ["parameters", "tuple", "returned group", "returned task", "large", "large returned"])
def test_replay_checks_the_results_of_an_unfinished_workflow(
    broker: Any, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    def build(field: str) -> tuple[App, Any]:
        app, (Parsed, value) = App(), build_dataclass(field)

        @app.task(name="parse", delay=5)
        def parse() -> Parsed:  # type: ignore[valid-type]
            return value  # type: ignore[no-any-return]

        late, early = parse.options(delay=3600).task(), parse.task()

        @app.task(name="compare")
        def compare(first: Parsed, second: Parsed) -> None: ...  # type: ignore[valid-type]

        @app.task(name="pair")
        def pair(both: tuple[Parsed, Parsed]) -> None: ...  # type: ignore[valid-type]

        @app.task(name="split")
        def split() -> Workflow[list[Parsed]]:  # type: ignore[valid-type]
            return group([late, early])

        @app.task(name="delegate", queue="later")
        def delegate() -> Workflow[Parsed]:  # type: ignore[valid-type]
            return early

        def submit_parameters() -> None:
            inputs = [After(late.submit().id, result_to="first"), After(early.submit().id, result_to="second")]
            broker.client.submit("compare", b"{}", content_type="application/json", depends_on=inputs)

        forms = {"parameters": submit_parameters, "returned task": delegate.submit}
        other = split.submit if "returned" in form else group([late, early], failed="skip").then(pair).submit
        return app, forms.get(form, other)

    (old, submit), (new, _) = build("flagged"), build("flags")
    broker.run(old, queues=["default"])
    worker = broker.run(old, queues=["later"])
    submit()
    broker.advance(2)
    worker.stop()
    broker.advance(10)
    if "large" in form:
        monkeypatch.setattr(limits, "INPUTS_MAX", 1)
    results = [replay(broker, monkeypatch, app) for app in (old, new)]
    assert [result.exit_code for result in results] == [int("large" in form), 1]
    assert (" unchecked: " if "large" in form else " pauses: ") in results[1].stdout


@pytest.mark.roles(app="operator", reason="runs `tq replay`")
@pytest.mark.parametrize(("form", "code"), [("plain", 0), ("returned", 1)])
def test_replay_reports_a_returned_workflow_that_an_older_broker_omits(
    broker: Any, monkeypatch: pytest.MonkeyPatch, form: str, code: int
) -> None:
    add_inputs = ReadHandlers._add_inputs

    def add_fewer(self: Any, requester: Any, task: Any) -> int:
        size_bytes = add_inputs(self, requester, task)
        del task["workflow_results"]
        return size_bytes

    monkeypatch.setattr(ReadHandlers, "_add_inputs", add_fewer)
    old, _new, _id = begin_receiver(broker, form, [])
    result = replay(broker, monkeypatch, old)
    assert (result.exit_code, " unchecked: " in result.stdout) == (code, bool(code))


@pytest.mark.roles(app="operator", reason="runs `tq replay`")
@pytest.mark.parametrize("form", ["handle", "submit_many", "group", "chain"])
def test_replay_decodes_the_results_that_a_parent_has_yet_to_await(
    broker: Any, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    def build(field: str) -> App:
        app, (Parsed, value) = App(), build_dataclass(field)

        @app.task(name="parse")
        def parse(number: int = 0) -> Parsed:  # type: ignore[valid-type]
            return value  # type: ignore[no-any-return]

        forms: dict[str, Callable[[], Any]] = {
            "handle": parse.submit,
            "submit_many": lambda: parse.submit_many([(1,), (2,)])[1],
            "group": lambda: group([parse.task(1), parse.task(2)]).submit(),
            "chain": lambda: count.task().then(parse).submit(),
        }

        @app.task(name="count")
        def count() -> int:
            return 1

        @app.durable_task(name="ingest")
        def ingest() -> None:
            handle = forms[form]()
            sleep(3600)
            handle.result()

        return app

    old, new = build("flagged"), build("flags")
    broker.run(old)
    old.tasks["ingest"].submit()
    broker.advance(10)
    assert replay(broker, monkeypatch, old).exit_code == 0
    result = replay(broker, monkeypatch, new)
    assert (result.exit_code, "cannot decode a result of `parse`" in result.stdout) == (1, True)


@pytest.mark.roles(app="operator", reason="runs `tq replay`")
@pytest.mark.parametrize(
    ("queue", "is_served", "code"), [("default", True, 0), ("other", False, 0), ("default", False, 1)]
)
def test_replay_skips_an_unknown_type_only_if_it_belongs_to_another_app(
    broker: Any, monkeypatch: pytest.MonkeyPatch, queue: str, is_served: bool, code: int
) -> None:
    own, other = Release("own", []).app, App()
    nap = other.durable_task(name="nap", queue=queue)(lambda: sleep(3600))
    broker.run(own)
    worker = broker.run(other)
    nap.submit()
    broker.advance(10)
    if not is_served:
        worker.stop()
    assert replay(broker, monkeypatch, own).exit_code == code


@pytest.mark.roles(app="operator", reason="runs `tq replay`")
@pytest.mark.parametrize("form", ["plain", "group", "returned"])
def test_replay_accepts_a_task_whose_input_is_unfinished(
    broker: Any, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    app, submit = build_receiver(form, "flagged", [])
    broker.run(app)
    submit()
    broker.advance(2)
    assert replay(broker, monkeypatch, app).exit_code == 0


@pytest.mark.roles(app="operator", reason="runs `tq replay`")
def test_the_outage_of_a_pool_hands_no_new_task_to_old_code(broker: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def build(name: str, *, has_price: bool) -> Any:
        app = App()
        app.task(name="mail")(lambda: None)
        if has_price:
            app.task(name="price", queue="heavy")(lambda: name)
        return app

    whole = build("new", has_price=True)
    broker.run(build("old", has_price=True), fallback=True)
    broker.run(build("new", has_price=False), queues=["default"])
    heavy = broker.run(whole, queues=["heavy"])
    broker.advance(1)
    heavy.stop()
    handle = whole.tasks["price"].submit()
    broker.advance(60)
    assert "tq worker MODULE --queues heavy" in replay(broker, monkeypatch, build("new", has_price=False)).stdout
    broker.run(whole, queues=["heavy"])
    assert handle.result(timeout=60) == "new"


@pytest.mark.roles(app="operator", reason="purges tasks")
def test_hashes_survive_a_restart_of_the_cluster_and_are_purged_with_their_tasks() -> None:
    runs: list[str] = []
    old, new = Release("old", runs), Release("new", runs, field="flags", has_scan=True)
    with cluster(3) as simulation:
        handle = deploy(simulation, old, new, old)
        simulation.advance(1)
        for node in simulation.nodes:
            simulation.kill(node)
            simulation.restart(node)
        assert (handle.result(timeout=300), runs) == (True, ["old"])
        assert not any("results.0" in worker.info for worker in simulation.client.workers())
        runtime = simulation._runtime

        def count_rows() -> int:
            return len(list(scan_rows(runtime.broker(runtime.leader()).txn, Table.KEYS, keys.expected_result())))

        assert count_rows() == 2
        simulation.client.purge(handle.id)
        simulation.client.purge(*[task.id for task in simulation.client.list_all(type="parse")])
        assert count_rows() == 0


class Pair(NamedTuple):
    a: int
    b: str


class Swapped(NamedTuple):
    b: str
    a: int


class Tree(TypedDict):
    children: list[Tree]


type Json = int | list[Json]
FIRST, SECOND = make_dataclass("First", [("a", int), ("b", str)]), make_dataclass("Second", [("b", str), ("a", int)])
UNDEFINED = make_dataclass("Undefined", [("a", "Missing")])


def test_only_the_structure_of_a_type_determines_its_hash() -> None:
    different = [None, int, str, list[int], list[str], int | None, Literal["a"], Literal["b"], Any]
    different += [Pair, Swapped, Tree, Json, UNDEFINED, tuple[int, ...], tuple[int, int], dict[str, FIRST]]  # type: ignore[valid-type]
    assert len({hash_result_type("parse", hint) for hint in different}) == len(different)
    for one, other in ((FIRST, SECOND), (int, Annotated[int, object()]), (Literal[1, 2], Literal[2, 1])):
        assert hash_result_type("parse", one) == hash_result_type("parse", other)


def test_a_registration_carries_the_hashes_of_all_task_types() -> None:
    types = [f"type{number}" for number in range(1_000)]
    hashes = {name: hash_result_type(name, int) for name in types[5:-5]}
    info = result_hashes.to_info(types, hashes)
    assert result_hashes.by_type(result_hashes.from_info(types, info)) == hashes
    assert result_hashes.without_hashes({**info, "app": "shop"}) == {"app": "shop"}
