"""An embedded queue on a full disk: ``python -m tests.system.powerloss.small_queue NAME FILE_SYSTEM DIRECTORY``.

``test_small_queue.py`` runs this in a mount namespace, so the file system is private and disappears with the process.
"""

import io
import logging
import os
import shutil
import subprocess
import sys
import uuid
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path

import psutil

from tests.integration.cluster.embedded.queues import WAIT_S, find_brokers, until
from tests.system.powerloss.file_systems import fill, keep_filling, mount, remove
from tq import App, Client, DiskFull, Retry, TqError, current, step
from tq.client.specs import TaskSpec
from tq.limits import KIB, MIB
from tq.system import LOCK_NAME
from tq.util.queue_directory import SOCKET
from tq.worker.core import UPDATE_RETRY_EVENT

QUEUE = Path("disk/queue")
FILLER = Path("disk/filler")

app = App(timeout=WAIT_S)


@step
def fetch(_number: int) -> str:
    return os.urandom(400).hex()


@app.durable_task(name="work", store_log=True, retry=Retry(max_attempts=50, backoff_base=0.001, cap=0.001))
def work(kind: str) -> str:
    if kind == "steps":
        for number in range(30):
            fetch(number)
    elif kind == "log":
        for _ in range(40):
            logging.getLogger("work").warning(os.urandom(100).hex())
    elif kind == "retries" and current().attempt < 10:
        raise ValueError(os.urandom(100).hex())
    return os.urandom(20_000 if kind == "results" else 450).hex()


def fill_disk() -> None:
    fill(FILLER)


def fill_queue(submit: Callable[[], list]) -> int:
    accepted = 0
    with suppress(DiskFull):
        while True:
            accepted += len(submit())
    assert accepted
    return accepted


def submit_scattered(size: int, batch: int) -> list:
    """Submit tasks with random IDs and keys, so that a purge changes pages all over the store."""
    ids = [str(uuid.uuid4()) for _ in range(batch)]
    return app.client.submit_many([TaskSpec("other", os.urandom(size), id=id, idempotency_key=id) for id in ids])


def kill_on_full_disk(broker: psutil.Process) -> None:
    assert find_brokers(QUEUE.resolve()) == [broker], "the broker has not crashed"
    broker.suspend()  # Otherwise, the filler could take released space too. Another scenario covers that.
    fill_disk()
    broker.kill()
    until(lambda: broker not in find_brokers(QUEUE.resolve()))


def check_recovery(accepted: int) -> None:
    """Check that every accepted task can be purged on the full disk, and that the queue then works again."""
    fill_disk()
    with app.embedded(QUEUE, concurrency=0):
        until(lambda: not any(queue.running for queue in app.client.queues()))
        for state in ("scheduled", "pending"):
            app.client.cancel_where(state=state)
        # A durable task that has started needs a worker to unwind, or else `tq cancel --skip-cleanup`.
        until(lambda: not app.client._skip_cleanups([task.id for task in app.client.list_all(state="live")]))
        assert sum(app.client.purge_where(state=state).done for state in ("cancelled", "completed")) == accepted
    remove(FILLER)
    with app.embedded(QUEUE):
        assert work.submit("small").result(WAIT_S)


def submissions_fill_the_disk(size: int, batch: int) -> None:
    with app.embedded(QUEUE, concurrency=0):
        (broker,) = find_brokers(QUEUE.resolve())
        accepted = fill_queue(partial(submit_scattered, size, batch))
        kill_on_full_disk(broker)
    check_recovery(accepted)


def disk_fills_while_stopped() -> None:
    with app.embedded(QUEUE, concurrency=0):
        accepted = len(submit_scattered(1_000, 1_000))
    check_recovery(accepted)


def little_space_remains_after_a_kill() -> None:
    """The reserve is one large extent, as in 0.13.0, of which btrfs frees nothing until all of it is released."""
    with app.embedded(QUEUE, concurrency=0):
        accepted = len(submit_scattered(1_000, 1_000))
        (broker,) = find_brokers(QUEUE.resolve())
        broker.suspend()
        shutil.copytree(QUEUE, "killed", ignore=shutil.ignore_patterns(SOCKET))  # The app would restart a dead broker.
        broker.resume()
    shutil.rmtree(QUEUE)
    shutil.copytree("killed", QUEUE)
    reserved_bytes = (QUEUE / LOCK_NAME).stat().st_size
    with (QUEUE / LOCK_NAME).open("wb") as lock:
        subprocess.run(["sync", "--file-system", QUEUE], check=True)
        os.posix_fallocate(lock.fileno(), 0, reserved_bytes)
    fill(FILLER, free_bytes=128 * KIB)
    with app.embedded(QUEUE):
        assert sum(1 for _ in app.client.list_all()) == accepted
    check_recovery(accepted)


def another_program_keeps_writing() -> None:
    """The broker may exit, because the program takes whatever the reserve releases. No accepted task is lost."""
    with app.embedded(QUEUE, concurrency=0):
        ids = [
            handle.id for handle in work.submit_many([(kind,) for kind in ("small", "results", "steps", "log")] * 20)
        ]
    with app.embedded(QUEUE):
        with keep_filling(FILLER), suppress(TqError), Client(app.brokers, timeout=5) as client, app.use(client):
            for _ in range(200):
                with suppress(DiskFull):
                    ids.append(work.submit("small").id)
            for id in ids:
                work.handle(id).result(5)
        assert all(work.handle(id).result(WAIT_S) for id in ids)


def schedules_fill_the_disk() -> None:
    def add_schedule() -> list:
        return [app.client.set_cron(uuid.uuid4().hex, "0 0 29 2 *", "other", os.urandom(60_000))]

    with app.embedded(QUEUE, concurrency=0):
        (broker,) = find_brokers(QUEUE.resolve())
        (schedule,) = add_schedule()
        spares = [FILLER.with_suffix(suffix) for suffix in (".a", ".b")]
        for spare in spares:
            spare.write_bytes(bytes(2 * MIB))
        broker.suspend()
        fill_disk()
        remove(spares[0])
        broker.resume()
        accepted = fill_queue(lambda: [app.client.run_cron(schedule.name)])
        remove(spares[1])
        fill_queue(add_schedule)
        kill_on_full_disk(broker)
    check_recovery(accepted)


def tasks_fill_the_disk(kind: str) -> None:
    log = io.StringIO()
    logging.getLogger("tq").addHandler(logging.StreamHandler(log))
    with app.embedded(QUEUE, concurrency=0):
        accepted = len(work.submit_many([(kind,)] * 300))
    fill_disk()
    with app.embedded(QUEUE, drain=1):
        (broker,) = find_brokers(QUEUE.resolve())
        until(lambda: UPDATE_RETRY_EVENT in log.getvalue() or app.client.queues()[0].completed == accepted)
        kill_on_full_disk(broker)
    check_recovery(accepted)


def waiting_results_are_stored_later() -> None:
    with app.embedded(QUEUE, concurrency=0):
        handles = work.submit_many([(kind,) for kind in ("results", "steps", "log", "retries")] * 30)
    log = io.StringIO()
    logging.getLogger("tq").addHandler(logging.StreamHandler(log))
    fill_disk()
    with app.embedded(QUEUE):
        until(lambda: UPDATE_RETRY_EVENT in log.getvalue())
        remove(FILLER)
        assert all(handle.result(WAIT_S) for handle in handles)


def full_queue_drains() -> None:
    with app.embedded(QUEUE, concurrency=0):
        accepted = fill_queue(lambda: work.submit_many([("small",)] * 100))
    fill_disk()
    with app.embedded(QUEUE):
        until(lambda: app.client.queues()[0].completed == accepted)
    check_recovery(accepted)


def backup_during_writes(*, fits: bool) -> None:
    with app.embedded(QUEUE, concurrency=0):
        (broker,) = find_brokers(QUEUE.resolve())
        accepted = len(submit_scattered(10_000, 200))
        backup = app.client.read_backup().backup
        until(lambda: app.client.read_backup(backup).size)
        data = QUEUE / "store/data.mdb"
        file_bytes = data.stat().st_size
        accepted += len(submit_scattered(10_000, 100)) if fits else fill_queue(partial(submit_scattered, 100, 50))
        until(lambda: data.stat().st_size > file_bytes)
        with nullcontext() if fits else suppress(DiskFull):
            offset, size = 0, app.client.read_backup(backup).size
            while offset < size:
                offset += len(app.client.read_backup(backup, offset).data)
        kill_on_full_disk(broker)
    check_recovery(accepted)


SCENARIOS = {
    **{
        f"payloads-of-{size}": partial(submissions_fill_the_disk, size, batch)
        for size, batch in [(10, 200), (1_400, 1_000), (2_100, 1_000), (100_000, 80), (MIB, 1)]
    },
    **{kind: partial(tasks_fill_the_disk, kind) for kind in ("results", "steps", "log", "retries")},
    "waiting-results": waiting_results_are_stored_later,
    "schedules": schedules_fill_the_disk,
    "stopped": disk_fills_while_stopped,
    "killed": little_space_remains_after_a_kill,
    "writer": another_program_keeps_writing,
    "drain": full_queue_drains,
    "backup": partial(backup_during_writes, fits=True),
    "backup-of-a-full-queue": partial(backup_during_writes, fits=False),
}

if __name__ == "__main__":
    name, file_system, directory = sys.argv[1:]
    os.chdir(directory)
    logging.basicConfig(filename="application.log")
    mount(file_system, QUEUE.parent, 32)
    SCENARIOS[name]()
