"""A child runs on the release whose result its parent can read, and an undecodable result pauses the parent."""

import enum
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import make_dataclass
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import pydantic
import pytest

from tests.unit.cli.fake import run
from tq import App, Workflow, group, sleep, step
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
    cls = make_dataclass("Parsed", [(field, bool)])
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
FORMS += ["returned later", "durable", "durable later"]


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


def test_the_outage_of_a_pool_hands_no_new_task_to_old_code(broker: Any) -> None:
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
    broker.run(whole, queues=["heavy"])
    assert handle.result(timeout=60) == "new"


@pytest.mark.roles(app="operator", reason="purges tasks")
def test_hashes_survive_a_restart_of_the_cluster_and_are_purged_with_the_child() -> None:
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

        assert count_rows() == 1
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
