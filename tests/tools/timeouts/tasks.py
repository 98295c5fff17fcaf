"""Tasks that share locks, queues, a log handler and a database pool. ``work`` never ends if ``rounds`` is None."""

import itertools
import logging
import os
import queue
import subprocess
import threading
from collections.abc import Callable

import sqlalchemy

from tq import App, Retry, current

app = App()
lock = threading.Lock()
reentrant_lock = threading.RLock()
semaphore = threading.Semaphore(4)
buffers: queue.Queue[list[int]] = queue.Queue()
for _ in range(4):
    buffers.put([])
log = logging.getLogger("shop")
log.addHandler(logging.FileHandler(os.devnull))
engine = sqlalchemy.create_engine("sqlite:///shop.db", pool_size=4, max_overflow=0, pool_timeout=600)


def use_locks() -> None:
    with semaphore, lock, reentrant_lock:
        sorted(range(100))
    current().wait_cancelled(0.001)


def use_queue() -> None:
    buffer = buffers.get()
    try:
        buffer[:] = range(100)
    finally:
        buffers.put(buffer)
    current().wait_cancelled(0.001)


def use_logging() -> None:
    log.info("imported a row")
    current().wait_cancelled(0.001)


def use_subprocess() -> None:
    subprocess.run(["sleep", "0.02"], check=True)


def use_database() -> None:
    with engine.connect() as connection:
        assert connection.execute(sqlalchemy.text("select 1")).scalar() == 1


KINDS: dict[str, Callable[[], None]] = {
    "locks": use_locks,
    "queue": use_queue,
    "logging": use_logging,
    "subprocess": use_subprocess,
    "database": use_database,
}


def work(kind: str, rounds: int | None) -> None:
    for _ in itertools.count() if rounds is None else range(rounds):
        KINDS[kind]()


@app.task(queue="threads", retry=Retry(max_attempts=1))
def in_thread(kind: str, rounds: int | None) -> None:
    work(kind, rounds)


@app.task(queue="processes", executor="process", retry=Retry(max_attempts=1))
def in_process(kind: str, rounds: int | None) -> None:
    if rounds is None:  # Only the worker can end this subprocess.
        subprocess.Popen(["sleep", "3600"], env={**os.environ, "TQ_ABANDONED_IN": os.getcwd()})
    work(kind, rounds)
