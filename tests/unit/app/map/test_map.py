"""``map`` with real results files, on the test brokers."""

import asyncio
import itertools
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import trio

from tq import (
    App,
    BrokerUnavailable,
    Conflict,
    Fatal,
    InvalidRequest,
    InvalidState,
    RemoteError,
    TaskFailed,
    Workflow,
    sleep,
    step,
)
from tq.app.map import results_file
from tq.app.map.backlog import HOLD_S, Backlog
from tq.app.map.results_file import ResultsFile
from tq.testing import cluster, inline, memory_broker

app, paid = App(runtime="asyncio"), []
TEXTS = [f"text {number}" for number in range(60)]


def pay(text: str, suffix: str = "") -> str:
    paid.append(text)
    if text.startswith("bad"):
        raise Fatal(text)
    return text + suffix


ask = app.task(name="ask")(pay)
limited = app.task(name="limited", limits=[app.limit("model", rate="5/s")])(pay)
ordered = app.task(name="ordered", order_key=lambda text: text[-1])(pay)


@app.task
async def slow(text: str) -> str:
    pay(text)
    await asyncio.sleep(1)
    return text


@app.batch_task(size=10, wait=1)
def batched(texts: list[str]) -> list[str]:
    return list(map(pay, texts))


@app.durable_task
def agent(text: str) -> str:
    answer = step(pay)(text)
    sleep(3_600)
    return answer


@app.durable_task
def parent(text: str) -> str:
    return slow.submit(text).result()


@app.task
def flow(text: str) -> Workflow[str]:
    return slow.task(text)


@app.task
def nested() -> None:
    with pytest.raises(InvalidState):
        ask.map(["a"], store=None)


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    paid.clear()
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        broker.run(app)
        yield broker


def query(statement, path="a.db"):
    with closing(sqlite3.connect(path)) as db, db:
        return db.execute(statement).fetchall()


def test_results_are_matched_by_their_arguments(broker):
    store = Path("new/directory/a.db")
    assert ask.map([], store=store) == []
    assert ask.map(["a", "b"], ["1", "2"], store=store) == ["a1", "b2"]
    assert ask.map(iter("ca"), itertools.repeat("1"), store=store) == ["c1", "a1"]
    assert ask.options(timeout=5).map(["b", "b"], kwargs={"suffix": "2"}, store=store) == ["b2", "b2"]
    assert (sorted(paid), os.listdir(store.parent)) == (["a", "b", "b", "c"], ["a.db"])


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "asyncio"])
def test_amap(broker, run):
    assert run(lambda: ask.amap(["a", "b"], store="a.db")) == ["a", "b"]


def test_inline_broker():
    with inline(app):
        assert ask.map(TEXTS, store=None) == TEXTS


@pytest.mark.parametrize("progress", [True, False])
def test_first_line_has_the_file_and_the_reused_count(broker, capsys, progress):
    for texts, count in ((["a", "b", "c"], "0"), ([*TEXTS, "c", "a"], "2"), (["d"], "0"), (iter("ae"), "1")):
        ask.map(texts, store="a.db", progress=progress)
        lines = capsys.readouterr().err.splitlines()
        assert {count, "a.db"} <= set(lines[0].split())
        assert (len(lines) > 1) == progress


@pytest.mark.slow
@pytest.mark.parametrize(
    "task", [ask, slow, limited, batched, agent, parent, flow, ordered], ids=lambda task: task.definition.name
)
@pytest.mark.parametrize("place", [(ResultsFile, "add"), (ResultsFile, "finish"), (Backlog, "wait")], ids=str)
def test_interrupt_stops_the_spending_and_repeats_nothing(broker, task, place, monkeypatch):
    method, calls = getattr(*place), itertools.count(1)

    def interrupt(*args):
        result = method(*args)
        if next(calls) == 2:
            raise KeyboardInterrupt
        return result

    monkeypatch.setattr(*place, interrupt)
    with pytest.raises(KeyboardInterrupt):
        task.map(TEXTS, store="a.db")
    count = len(paid)
    broker.advance(30)
    assert len(paid) == count
    assert (task.map(TEXTS, store="a.db"), sorted(paid)) == (TEXTS, sorted(TEXTS))


@pytest.mark.slow
def test_failover_repeats_nothing():
    def texts():
        yield from TEXTS[:40]
        nodes.kill(nodes.elect())
        yield from TEXTS[40:]

    with cluster(3) as nodes:
        nodes.run(app)
        assert (slow.map(texts(), store="a.db"), sorted(paid)) == (TEXTS, sorted(TEXTS))


def test_full_queue_only_slows_the_map(broker):
    broker.client.set_queue("default", max_length=10)
    assert ask.map(TEXTS, store=None) == TEXTS


def test_failures_are_reported_at_the_end_and_tried_again(broker):
    with pytest.raises(TaskFailed) as caught:
        ask.map(["bad", 7, "a"], store="a.db")
    assert (caught.value.detail["failed"], caught.value.remote.message) == ([0, 1], "bad")
    results = ask.map(["bad", 7, "a"], store="a.db", failed="keep")
    assert (list(map(type, results)), sorted(paid)) == ([RemoteError, RemoteError, str], ["a", "bad", "bad"])


@pytest.mark.parametrize(("is_known", "reaches_the_end"), [(False, False), (True, True)])
def test_only_new_failures_in_a_row_stop_the_map(is_known, reaches_the_end):
    bad = [f"bad {number}" for number in range(150)]
    with memory_broker() as old:
        old.run(app)
        ask.map(bad if is_known else [], store="a.db", failed="keep")
    with memory_broker() as new:
        new.run(app)
        with pytest.raises(TaskFailed):
            ask.map([*bad, "last"], store="a.db")
    assert ("last" in paid) == reaches_the_end


@pytest.mark.parametrize(
    "call",
    [
        lambda: ask.map("text", store=None),
        lambda: ask.map(["a"], ["1", "2"], store=None),
        lambda: ask.map(["a"], store=True),
        lambda: ask.map(["a"], store=":memory:"),
        lambda: ask.map(["a"], store="."),
        lambda: ask.map(["a"], store=None, failed="skip"),
        lambda: ask.map(["a"], store=None, kwargs=["suffix"]),
        lambda: ask.options(unique="a").map(["a"], store=None),
    ],
)
def test_invalid_call_runs_nothing(broker, call):
    with pytest.raises(InvalidRequest):
        call()
    assert (paid, os.listdir()) == ([], [])


@pytest.mark.parametrize(("default", "is_reported"), [({"model": "a"}, False), ({"model": "a", "schema": int}, True)])
def test_default_that_cannot_be_compared_is_reported(default, is_reported, caplog):
    own = App()
    task = own.task(name="task")(lambda text, settings=default: text)
    with inline(own):
        task.map(["a", "b"], store="a.db")
    assert caplog.text.count("`settings`") == is_reported


def test_failures_stop_a_map_that_has_read_all_inputs(broker):
    with pytest.raises(TaskFailed):
        limited.map([f"bad {number}" for number in range(31)], store=None)
    assert 20 <= len(paid) < 31


def test_task_cannot_map(broker):
    assert nested.submit().result() is None


UNUSABLE = {
    "text": lambda path: path.write_text("my notes " * 100),
    "one byte": lambda path: path.write_text("\n"),
    "foreign": lambda _path: query("PRAGMA application_id = 0"),
    "newer": lambda _path: query("PRAGMA user_version = 2"),
    "truncated": lambda path: os.truncate(path, 6_000),
    "zeroed page": lambda path: path.write_bytes(path.read_bytes()[:8_192] + bytes(4_096) + path.read_bytes()[12_288:]),
    "read-only": lambda path: path.chmod(0o444),
}


@pytest.mark.parametrize("case", UNUSABLE)
def test_unusable_file_stays_unchanged(broker, case):
    ask.map(["a"], store="a.db")
    UNUSABLE[case](path := Path("a.db"))
    before = path.read_bytes()
    with pytest.raises(InvalidRequest, match=r"a\.db"):
        ask.map(["a", "b"], store="a.db")
    assert (path.read_bytes(), os.listdir(), paid) == (before, ["a.db"], ["a"])


@pytest.mark.parametrize(
    ("owner", "name", "is_same"),
    [("ask", "grade", False), ("one.ask", "two.ask", False), ("ask", "tasks.ask", True), ("tasks.ask", "ask", True)],
)
def test_file_belongs_to_one_task(broker, owner, name, is_same):
    ask.map(["a"], store="a.db")
    query(f"UPDATE owner SET name = '{owner}'")
    other = App().task(name=name)(pay)
    if is_same:
        assert other.map(["a"], store="a.db") == ["a"]
    else:
        with pytest.raises(Conflict):
            other.map(["a"], store="a.db")


def test_file_of_format_1_is_reused_without_a_broker(dead_address):
    with closing(sqlite3.connect("a.db")) as db:
        db.executescript(Path(__file__).with_name("format_1.sql").read_text())
    assert App(dead_address).task(name="ask")(pay).map(["a", "a"], store="a.db") == ["first", "second"]


@pytest.mark.parametrize("is_reading", [False, True])
def test_file_is_complete_although_it_is_open_or_the_map_warns(broker, is_reading, caplog, monkeypatch):
    monkeypatch.setattr(results_file, "BUSY_S", 0)
    ask.map(["a", "b"], store="a.db")
    with closing(sqlite3.connect("a.db")) as reader:
        cursor = reader.execute("SELECT result FROM results")
        if not is_reading:
            cursor.fetchall()
        ask.map(["c"], store="a.db")
        # Closing the file in this process would drop the reader's lock.
        subprocess.run([sys.executable, "-Sc", "import shutil; shutil.copy('a.db', 'copy.db')"], check=True)
    count = query("SELECT count(result) FROM results", "copy.db")
    assert (count, "a.db-wal" in caplog.text) == ([(2 if is_reading else 3,)], is_reading)


def test_deleted_row_runs_again(broker):
    ask.map(["a", "b"], store="a.db")
    query("DELETE FROM results WHERE json_extract(arguments, '$.text') = 'a'")
    assert (ask.map(["a", "b"], store="a.db"), sorted(paid)) == (["a", "b"], ["a", "a", "b"])


@pytest.mark.parametrize("journal_mode", ["wal", "delete"])
def test_amap_lets_a_reader_on_its_event_loop_finish(broker, journal_mode, monkeypatch, caplog):
    ask.map(["a", "b"], store="a.db")
    query(f"PRAGMA journal_mode = {journal_mode}")
    name = "try_checkpoint" if journal_mode == "wal" else "try_open"
    method = getattr(ResultsFile, name)

    async def main(cursor):
        def try_and_read_on(*args, **kwargs):
            if not (is_done := method(*args, **kwargs)):
                loop.call_soon_threadsafe(cursor.fetchall)
            return is_done

        loop = asyncio.get_running_loop()
        monkeypatch.setattr(ResultsFile, name, try_and_read_on)
        return await ask.amap(["c"], store="a.db")

    with closing(sqlite3.connect("a.db")) as reader:
        assert asyncio.run(main(reader.execute("SELECT result FROM results"))) == ["c"]
    assert "a.db-wal" not in caplog.text


def test_chunk_does_not_read_the_earlier_results(broker):
    def count_read_bytes():
        return int(Path("/proc/self/io").read_text().split()[1])

    ask.map(["a"], store="a.db")
    query(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) "
        "INSERT INTO results (key, repetition, result) SELECT randomblob(16), 0, zeroblob(2000) FROM n"
    )
    before = count_read_bytes()
    ask.map(["b"], store="a.db")
    assert count_read_bytes() - before < os.path.getsize("a.db") / 10


def test_chunk_does_not_ask_about_the_earlier_failures(broker, dead_address):
    ask.map(["a", "bad"], store="a.db", failed="keep")
    assert App(dead_address).task(name="ask")(pay).map(["a"], store="a.db") == ["a"]


@pytest.mark.parametrize("has_finished", [False, True])
def test_call_that_an_operator_has_retried_is_not_repeated(has_finished):
    own, outcomes = App(), [Fatal("down"), "a"]

    @own.task(name="recovering")
    def recovering(text: str) -> str:
        if isinstance(outcome := outcomes.pop(0), Fatal):
            raise outcome
        return outcome

    with memory_broker() as broker:
        broker.run(own)
        recovering.map(["a"], store="a.db", failed="keep")
        ((id,),) = query("SELECT task FROM results")
        broker.client.retry(id, delay=5)
        broker.advance(10 if has_finished else 0)
        assert (recovering.map(["a"], store="a.db"), query("SELECT task FROM results")) == (["a"], [(id,)])


def test_input_gets_a_new_task_if_its_old_one_starts_while_it_is_cancelled(monkeypatch):
    def crash(*_args):
        raise BrokerUnavailable("the map cannot clean up")

    def start_and_cancel(_backlog):
        (id,) = ids = [id for (id,) in query("SELECT task FROM results")]
        broker.run(app)
        broker.advance(0.5)
        broker.client.cancel(id, grace=HOLD_S)
        assert broker.client.states(ids) == ["running"]
        patch.undo()
        yield from ()
        return ids

    with memory_broker() as broker, app.use(broker.client), monkeypatch.context() as patch:
        patch.setattr(Backlog, "wait", crash)
        with pytest.raises(BrokerUnavailable):
            slow.map(["a"], store="a.db")
        patch.undo()
        patch.setattr(Backlog, "cancel_queued", start_and_cancel)
        assert slow.map(["a"], store="a.db") == ["a"]
