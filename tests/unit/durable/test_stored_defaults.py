"""A deploy that changes the default of a field that a stored result omits pauses the task."""

from collections.abc import Iterable
from dataclasses import dataclass, make_dataclass
from http import HTTPStatus
from typing import Annotated, Any

import pytest
from pydantic import Field, HttpUrl, PlainSerializer, SecretStr, create_model

from tq import App, JsonCodec, current, sleep, step
from tq.durable.operations import stored_defaults
from tq.model import step_record
from tq.model.exported_history import ExportedHistory
from tq.testing import inline, memory_broker
from tq.util.warn_once import OnceLogger
from tq.worker.dry_run import read_only, replay_history
from tq.worker.handlers import LoadedApp

PRICE, HIGHER_PRICE = (int, 1000), (int, 1200)
Access = create_model("Access", roles=(set[int], ...))
# Each row has the field before and after the deploy, and the change that is reported.
CHANGES: dict[str, tuple[Any, Any, str | None]] = {
    "constant": (PRICE, HIGHER_PRICE, "from 1000 to 1200"),
    "none": ((int | None, None), (int | None, 5), "from null to 5"),
    "factory": ((list[int], Field(default_factory=list)), (list[int], Field(default_factory=lambda: [1])), "[] to [1]"),
    "end of a long text": ((str, "a" * 500), (str, "a" * 499 + "b"), "hash"),
    "unchanged": (PRICE, PRICE, None),
    "order of a set": ((set[int], {0, 8}), (set[int], {8, 0}), None),
    "order in a model": ((Access, Access(roles=[0, 8])), (Access, Access(roles=[8, 0])), None),
    "order in a list": ((list[Access], [Access(roles=[0, 8])]), (list[Access], [Access(roles=[8, 0])]), None),
    "set in a model": ((Access, Access(roles=[0])), (Access, Access(roles=[8, 0])), "hash"),
    "set of enums": ((set[HTTPStatus], {HTTPStatus.OK}), (set[HTTPStatus], {HTTPStatus.GONE}), "[200] to [410]"),
    "URL": ((HttpUrl, HttpUrl("https://a.example")), (HttpUrl, HttpUrl("https://b.example")), "hash"),
    "added": (None, PRICE, None),
    "removed": (PRICE, None, None),
    "without JSON": ((Any, object()), (Any, object()), None),
    "secret": ((SecretStr, SecretStr("old")), (SecretStr, SecretStr("new")), None),
}


Box = make_dataclass("Box", [("pages", Iterable[int])])
Book = create_model("Book", pages=(Any, ...))
Stack = create_model("Stack", pages=(Annotated[list[int], PlainSerializer(lambda pages: [pages.pop()])], ...))
# Each row has a type, a function that builds a default from an iterator, and one that finds its items.
CONSUMABLE: dict[str, tuple[Any, Any, Any]] = {
    "iterator": (Iterable[int], iter, iter),
    "generator": (Any, lambda pages: (page for page in pages), iter),
    "in a tuple": (tuple[Iterable[int]], lambda pages: (pages,), lambda value: value[0]),
    "in a dict": (dict[str, Iterable[int]], lambda pages: {"a": pages}, lambda value: value["a"]),
    "in a dataclass": (Box, Box, lambda value: value.pages),
    "in a model": (Book, lambda pages: Book(pages=pages), lambda value: value.pages),
    "serializer": (Stack, lambda pages: Stack(pages=pages), lambda value: value.pages),
}


class Wrapper:
    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return JsonCodec().encode(value, hint)

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return JsonCodec().decode(data, content_type, hint)


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_defaults, "_CHANGES", OnceLogger())


def build(field: Any, source: str, codec: Any) -> App:
    app = App(codec=codec)
    quote = create_model("Quote", **({"cents": field} if field else {}))
    signal = app.signal("quote", list[quote])

    def make_quotes():
        return [quote(), quote()]

    make_quotes.__annotations__["return"] = list[quote]
    child = app.task(name="child")(make_quotes)
    get = {"step": step(name="quote")(make_quotes), "child": lambda: child.task().result(), "signal": signal.receive}

    def trial(argument) -> str:
        for _ in range(2):
            if source == "signal":
                signal.send(current().id, make_quotes())
            quotes = [argument] if source == "argument" else get[source]()
            sleep(60)
        sleep(60)
        return repr(quotes[0])

    trial.__annotations__["argument"] = quote if source == "argument" else dict
    app.durable_task(name="trial")(trial)
    return app


def deploy(caplog, before: Any, after: Any, source: str = "step", codec: Any = None) -> tuple[list[str], Any, str]:
    """Return the notes of the deploy check, which the worker must act on too, the old history and the result."""
    old, new = build(before, source, codec), build(after, source, codec)
    with memory_broker() as broker:
        worker = broker.run(old)
        trial = old.tasks["trial"]
        handle = trial.submit(trial.definition.hints["argument"]())
        broker.advance(90)
        worker.stop()
        history = ExportedHistory.from_json(broker.client.export_history(handle.id))
        loaded = LoadedApp(new.handlers, [], {}, new)
        with read_only(loaded):
            report = replay_history(loaded, history)
        broker.run(new)
        broker.advance(60)
        divergence = handle.status().divergence
        if divergence is not None:
            broker.client.resolve(handle.id, "skip")
        result = handle.result()
    logged = [line for line in caplog.messages if "default of `Quote.cents`" in line and "task paused" not in line]
    assert (report.status, len(logged)) == ("ok" if divergence is None else "diverges", len(report.notes))
    return [*report.notes, *filter(None, [report.message])], history, result


@pytest.mark.parametrize("change", CHANGES)
def test_only_a_changed_default_is_reported(caplog, change: str) -> None:
    before, after, reported = CHANGES[change]
    notes, _history, _result = deploy(caplog, before, after)
    assert [reported in note for note in notes] == [True] * bool(reported)


@pytest.mark.parametrize("source", ["step", "child", "signal"])
def test_default_is_stored_once_and_is_not_restored(caplog, source: str) -> None:
    notes, history, result = deploy(caplog, PRICE, HIGHER_PRICE, source)
    stored = [record.defaults for _time_ms, row in history.rows if (record := step_record.decode(row)).defaults]
    assert (len(notes), stored, result) == (1, [{"Quote.cents": "1000"}], "Quote(cents=1200)")


@pytest.mark.parametrize("wrap", [str, str.encode, lambda text: {"token": text}, lambda text: [text]])
def test_string_is_neither_stored_nor_logged(caplog, wrap: Any) -> None:
    hint = type(wrap(""))
    notes, history, _result = deploy(caplog, (hint, wrap("hunter2")), (hint, wrap("hunter3")))
    (stored,) = [record.defaults for _time_ms, row in history.rows if (record := step_record.decode(row)).defaults]
    assert len(notes) == 1
    assert '"' not in stored["Quote.cents"]
    assert "hunter" not in f"{stored} {notes} {caplog.text}"


def test_rotated_credential_does_not_pause(caplog) -> None:
    old, new = ((dict[str, str], {"password": text}) for text in "ab")
    notes, _history, _result = deploy(caplog, old, new)
    assert (len(notes), sum("Quote.cents" in line for line in caplog.messages)) == (1, 1)


@pytest.mark.parametrize(("codec", "count"), [(JsonCodec(), 1), (Wrapper(), 0)])
def test_custom_codec_is_not_checked(caplog, codec: Any, count: int) -> None:
    notes, _history, _result = deploy(caplog, PRICE, HIGHER_PRICE, codec=codec)
    assert len(notes) == count


@pytest.mark.parametrize("change", ["constant", "unchanged", "added", "order in a model", "URL", "secret"])
def test_changed_default_in_an_argument_is_reported(caplog, change: str) -> None:
    before, after, reported = CHANGES[change]
    notes, history, _result = deploy(caplog, before, after, "argument")
    assert [reported in note for note in notes] == [True] * bool(reported)
    assert sum(bool(step_record.decode(row).argument_defaults) for _time_ms, row in history.rows) <= 1


@pytest.mark.parametrize(("arguments", "count"), [((), 1), ((1000,), 0)])
def test_changed_default_of_a_parameter_is_reported(caplog, arguments: tuple[int, ...], count: int) -> None:
    old, new = App(), App()
    bill = old.durable_task(name="bill")(lambda cents=1000: [sleep(60), None][1])
    new.durable_task(name="bill")(lambda cents=1200: [sleep(60), None][1])
    with memory_broker() as broker:
        worker = broker.run(old)
        handle = bill.submit(*arguments)
        broker.advance(30)
        worker.stop()
        broker.run(new)
        handle.result()
    assert sum("1200" in line and "cents" in line for line in caplog.messages) == count


@pytest.mark.parametrize(
    ("case", "is_field"),
    [*((case, False) for case in CONSUMABLE), *((case, True) for case in ("iterator", "generator", "in a tuple"))],
)
def test_check_leaves_a_default_unchanged(case: str, is_field: bool) -> None:
    app, (hint, make, find) = App(), CONSUMABLE[case]
    default = make(iter([1, 2, 3]))
    model = create_model("Job", pages=(hint, default if is_field else None))

    def crawl(job, pages=None if is_field else default) -> list[int]:
        return list(find(pages or job.pages))

    crawl.__annotations__["job"] = model
    task = app.durable_task(name="crawl")(crawl)
    with inline(app):
        assert task.submit(model()).result() == [1, 2, 3]


@pytest.mark.parametrize("case", ["service", "method", "in a list"])
def test_check_creates_no_second_service(case: str) -> None:
    app, created = App(), []

    @dataclass
    class Mailer:
        host: str

        def __new__(cls, *_args, **_kwargs):
            created.append(None)
            return super().__new__(cls)

        def send(self) -> None: ...

    mailer = Mailer("mail.example")
    default = {"service": mailer, "method": mailer.send, "in a list": [mailer]}[case]
    task = app.durable_task(name="notify")(lambda service=default: None)
    with inline(app):
        task.submit().result()
    assert len(created) == 1


def test_large_default_in_an_argument_is_not_described(caplog) -> None:
    field = (list[int], [0] * stored_defaults.ARGUMENT_PARTS_MAX)
    _notes, history, _result = deploy(caplog, field, field, "argument")
    assert not any(step_record.decode(row).argument_defaults for _time_ms, row in history.rows)
