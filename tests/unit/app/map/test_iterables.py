"""``map`` reads whatever a loop reads, and rejects strings and whole tables."""

import asyncio
import csv
import enum
import io
import os
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import sqlalchemy
import trio
from sqlalchemy.orm import Session

from tq import App, InvalidRequest
from tq.testing import inline

app = App()
QUERY = "SELECT 1 AS a, 2 AS columns UNION SELECT 3, 4"
ROWS = [[1, 2], [3, 4]]
FRAME = pd.DataFrame(ROWS, columns=["a", "b"])


@app.task
def number(value: int) -> int:
    return value


@app.task
def text(value: str) -> str:
    return value


@app.task
def row(value: Sequence[int]) -> list[int]:
    return list(value)


@app.task
def record(value: dict[str, int]) -> list[int]:
    return list(value.values())


@app.task
def path(value: Path) -> str:
    return value.name


@app.task
def add(first: int, second: int) -> int:
    return first + second


@pytest.fixture(autouse=True)
def _inline(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with inline(app):
        yield


def fail(*_args):
    raise NotImplementedError


def iterable(items=(1, 2), **attributes):
    """Return an object that can be read only once, although it is not an iterator."""
    rest = iter(items)
    return type("Cursor", (), {"__iter__": lambda _self: (item for item in rest), **attributes})()


class Indexed:
    def __getitem__(self, index):
        return [1, 2][index]


class Names(enum.StrEnum):
    rows = "a"
    columns = "b"


PLAIN = {
    "range": (number, lambda: range(1, 3), [1, 2]),
    "dict": (number, lambda: {1: 0, 2: 0}, [1, 2]),
    "dict items": (row, lambda: dict(ROWS).items(), ROWS),
    "enum": (text, lambda: Names, ["a", "b"]),
    "file": (text, lambda: io.StringIO("a\nb"), ["a\n", "b"]),
    "csv": (text, lambda: next(csv.reader(["a,b"])), ["a", "b"]),
    "glob": (path, lambda: Path(__file__).parent.glob("*.sql"), ["format_1.sql"]),
    "only __getitem__": (number, Indexed, [1, 2]),
    "columns": (number, lambda: iterable(columns=["a", "b"]), [1, 2]),
    "columns, keys and shape": (row, lambda: iterable(ROWS, columns=["a", "b"], keys=fail, shape=(2, 2)), ROWS),
    "columns that raises": (number, lambda: iterable(columns=property(fail)), [1, 2]),
    "columns without rows": (number, lambda: iterable([], columns=["a"]), []),
    "rows after a heading": (text, lambda: iterable("ab", columns=["a"]), ["a", "b"]),
    "arrays as rows": (row, lambda: iterable(np.array([*ROWS, [5, 6]]), columns=["a", "b"]), [*ROWS, [5, 6]]),
    "cursor with a length and slices": (number, lambda: iterable(__len__=lambda _: 2, __getitem__=fail), [1, 2]),
    "unknown length": (number, lambda: iterable(__len__=fail), [1, 2]),
    "array": (number, lambda: np.array([1, 2]), [1, 2]),
    "matrix": (row, lambda: np.array(ROWS), ROWS),
    "series": (number, lambda: pd.Series([1, 2], index=["columns", "shape"]), [1, 2]),
    "index": (text, lambda: FRAME.columns, ["a", "b"]),
    "itertuples": (row, lambda: FRAME.itertuples(index=False), ROWS),
    "groups": (number, lambda: FRAME.groupby("a").groups, [1, 3]),
    "arrow rows": (record, lambda: pa.table(FRAME).to_pylist(), ROWS),
}
DATABASE = {
    "result": (row, lambda session: session.execute(sqlalchemy.text(QUERY)), ROWS),
    "scalars": (number, lambda session: session.scalars(sqlalchemy.text(QUERY)), [1, 3]),
    "mappings": (record, lambda session: session.execute(sqlalchemy.text(QUERY)).mappings(), ROWS),
    "one row": (number, lambda session: session.execute(sqlalchemy.text(QUERY)).first(), [1, 2]),
    "query": (row, lambda session: session.query(sqlalchemy.literal(1), sqlalchemy.literal(2)), ROWS[:1]),
}


def check(task, create, expected):
    for _ in range(2):  # The second map also counts the reusable results.
        assert task.map(create(), store="a.db") == expected


@pytest.mark.parametrize("case", PLAIN)
def test_iterable(case):
    check(*PLAIN[case])


@pytest.mark.parametrize("case", DATABASE)
def test_sqlalchemy(case):
    task, create, expected = DATABASE[case]
    engine = sqlalchemy.create_engine("sqlite://")
    with Session(engine) as session:
        check(task, lambda: create(session), expected)
    engine.dispose()


def test_cursor_stays_in_its_thread():
    with closing(sqlite3.connect(":memory:")) as db:
        check(row, lambda: db.execute(QUERY), ROWS)
        assert asyncio.run(row.amap(db.execute(QUERY), store=None)) == ROWS


async def count():
    for value in (1, 2):
        yield value


@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "asyncio"])
@pytest.mark.parametrize(
    "create",
    [
        lambda: (count(), [10, 20]),
        lambda: (iterable(__aiter__=lambda _: count(), __iter__=fail, __len__=fail), iter([10, 20, 30])),
    ],
    ids=["generator", "query with both forms"],
)
def test_amap_reads_asynchronous_iterables(run, create):
    for _ in range(2):
        assert run(lambda: add.amap(*create(), store="a.db")) == [11, 22]


REJECTED = {
    "string": lambda: "ab",
    "bytes": lambda: b"ab",
    "number": lambda: 3,
    "path": Path,
    "asynchronous": count,
    "data frame": lambda: FRAME,
    "data frame without rows": lambda: FRAME[:0],
    "data frame with numbered columns": lambda: pd.DataFrame(ROWS),
    "data frame with two levels": lambda: FRAME.groupby("a").agg(["min", "max"]),
    "arrow table": lambda: pa.table(FRAME),
    "arrow batch": lambda: pa.record_batch(FRAME),
}


@pytest.mark.parametrize("case", REJECTED)
def test_rejected_input_creates_no_file(case):
    with pytest.raises(InvalidRequest):
        text.map(REJECTED[case](), store="a.db")
    assert os.listdir() == []
