"""A failed task's changes in a thread-local session are never committed by the next task."""

import sqlite3
from contextlib import closing

import pytest

from tq import Client

TASKS = """
import os, sqlite3, threading
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker
from tq import App, Fatal

app, local = App(), threading.local()
Session = scoped_session(sessionmaker(create_engine("sqlite:///shop.db")))

@app.task(name="place", executor="{executor}")
def place(name: str, is_raw: bool) -> int:
    if is_raw and not hasattr(local, "connection"):
        local.connection = sqlite3.connect("shop.db")
    session, to_statement = (local.connection, str) if is_raw else (Session, text)
    session.execute(to_statement("INSERT INTO orders VALUES (:name)"), {{"name": name}})
    if name == "declined":
        raise Fatal("the card was declined")
    session.commit()
    return os.getpid()
"""


@pytest.mark.parametrize("executor", ["thread", "process"])
def test_next_task_commits_only_its_own_changes(sandbox, executor):
    (broker := sandbox.broker()).start_ready()
    (sandbox.folder / "tasks.py").write_text(TASKS.format(executor=executor))
    with closing(sqlite3.connect(sandbox.folder / "shop.db")) as database, Client(broker.address) as client:
        database.execute("CREATE TABLE orders (name)")
        sandbox.worker(broker, "tasks", "--concurrency", "1", path=[sandbox.folder]).start()
        results = []
        for is_raw in (b"false", b"true"):
            for name in (b"a", b"declined", b"b"):
                payload = b'{"name": "%s", "is_raw": %s}' % (name, is_raw)
                info = client.wait(client.submit("place", payload, content_type="application/json").id, 60)
                results.append(info.result)
        assert [name for (name,) in database.execute("SELECT name FROM orders")] == ["a", "b"] * 2
    assert len(set(filter(None, results))) == 1, "the process is not replaced"
