"""A client process that submits, resubmits, reads, cancels, retries, updates and purges at full speed.

It records each request and response, and exits when a file named ``stop`` appears in the history directory. It limits
the number of waiting tasks, so that the drain at the end is short.
"""

import argparse
import random
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path

import attrs

from tests.tools.torture import orders, work
from tests.tools.torture.customer import Customer
from tests.tools.torture.recorder import Recorder
from tq import Client, Retry, TaskInfo, TaskSpec
from tq.errors import InvalidState, NotFound, TqError

WAITING_MAX = 2_000
RECENT = 500


class Submitter:
    def __init__(
        self, client: Client, recorder: Recorder, rng: random.Random, begun_s: float, *, is_mixed: bool
    ) -> None:
        """Create a client workload. Tasks created before the Unix time ``begun_s`` belong to earlier rounds.

        ``is_mixed`` means that a broker runs the previous release. A campaign would then wait for its upgrade.
        """
        self._begun_s = begun_s
        self._client = client
        self._recorder = recorder
        self._rng = rng
        self._number = 0
        self._recent: list[work.Work] = []
        self._step = 0
        customer = Customer(client, recorder.by, rng, is_mixed=is_mixed)
        self._writes = {
            self.submit: 20,
            self.submit_batch: 20,
            self.submit_again: 4,
            self.submit_other: 3,
            self.submit_key_again: 3,
        }
        self._others = {
            self.read: 30,
            self.wait: 2,
            self.list: 2,
            self.cancel: 3,
            self.retry: 3,
            self.update: 3,
            self.purge: 1,
            self.pause: 2,
            customer.order: 10,
            customer.answer: 5,
            customer.cancel: 1,
            customer.submit_documents: 2,
            customer.start_campaign: 0 if is_mixed else 1,
        }

    def run_once(self) -> None:
        """Send one random request. A broker error is recorded as an unknown outcome."""
        self._step += 1
        is_full = self._step % 20 == 0 and self.waiting() > WAITING_MAX
        actions = self._others if is_full or not self._recent else self._writes | self._others
        if not self._recent:
            actions = {self.submit: 1}
        self._rng.choices(list(actions), list(actions.values()))[0]()

    def waiting(self) -> int:
        try:
            return sum(queue.waiting + queue.scheduled + queue.pending_total for queue in self._client.queues())
        except TqError:
            return 0

    # ---- submissions -------------------------------------------------------------------------------

    def submit(self) -> None:
        self._submit([self._next()], atomic=False)

    def submit_batch(self) -> None:
        self._submit([self._next() for _ in range(self._rng.randint(2, 100))], atomic=self._rng.random() < 0.2)

    def submit_again(self) -> None:
        self._submit([self._rng.choice(self._recent)], atomic=False)

    def submit_other(self) -> None:
        """Submit different content under an existing ID."""
        old = self._rng.choice(self._recent)
        self._submit([attrs.evolve(old, payload=old.payload + b" ", key=None)], atomic=False, remember=False)

    def submit_key_again(self) -> None:
        """Submit a new ID under an existing idempotency key, with the same or different content."""
        old = next((task for task in reversed(self._recent) if task.key is not None), None)
        if old is not None:
            payload = old.payload + (b" " if self._rng.random() < 0.2 else b"")
            other = attrs.evolve(old, id=work.new_id(self._rng), payload=payload)
            self._submit([other], atomic=False, remember=False)

    def _next(self) -> work.Work:
        self._number += 1
        return work.draw_work(self._rng, self._recorder.by, self._number)

    def _submit(self, tasks: list[work.Work], *, atomic: bool, remember: bool = True) -> None:
        key = self._recorder.call("submit", tasks=[task.row() for task in tasks])
        if remember:
            self._recent = (self._recent + tasks)[-RECENT:]
        try:
            items = self._client.submit_many([spec_of(task) for task in tasks], atomic=atomic)
        except TqError as error:
            self._recorder.answered(key, error=error.code)
            return
        outcomes = [[item.outcome, item.raw_id.hex()] for item in items]
        self._recorder.answered(key, index=self._client.last_index, answers=outcomes)

    # ---- reads -------------------------------------------------------------------------------------

    def read(self) -> None:
        task = self._rng.choice(self._recent[-self._rng.choice((20, RECENT)) :])
        linear = self._rng.random() < 0.3
        self._read(task.id, lambda: self._client.get(task.id, linearizable=linear), linear=linear)

    def wait(self) -> None:
        task = self._recent[-1]
        self._read(task.id, lambda: self._client.wait(task.id, 0.3))

    def _read(self, id: bytes, request: Callable[[], TaskInfo], *, linear: bool = False) -> None:
        key = self._recorder.call("read", id=id.hex(), min_index=self._client.last_index, linear=linear)
        try:
            info = request()
        except NotFound:
            self._recorder.answered(key, index=self._client.last_index, state=None)
        except TqError as error:
            self._recorder.answered(key, error=error.code)
        else:
            self._recorder.answered(key, index=info.index, state=info.state, fence=info.fence)

    def list(self) -> None:
        key = self._recorder.call("list", min_index=self._client.last_index)
        state = self._rng.choice(("pending", "running", "scheduled", "completed"))
        try:
            page = self._client.list(state=state, limit=200)
        except TqError as error:
            self._recorder.answered(key, error=error.code)
            return
        workload_tasks = [task for task in page.tasks if task.queue in work.QUEUES]
        rows = [[uuid.UUID(task.id).hex, task.state, task.fence] for task in workload_tasks]
        self._recorder.answered(key, index=page.index, rows=rows)

    # ---- changes -----------------------------------------------------------------------------------

    def cancel(self) -> None:
        """Cancel a recent or a running task. A running task's worker gets a grace period of half a second."""
        key = self._pick_task("running") if self._rng.random() < 0.5 else None
        key = key or self._rng.choice(self._recent).id
        self._change("cancel", key, lambda id: self._client.cancel(id, grace=0.5))

    def retry(self) -> None:
        """Read and then retry a dead, cancelled or arbitrary task. The broker rejects most arbitrary ones."""
        key = self._pick_task(self._rng.choice(("dead", "cancelled"))) if self._rng.random() < 0.5 else None
        chosen = key or self._rng.choice(self._recent).id
        self._read(chosen, lambda: self._client.get(chosen))
        self._change("retry", chosen, self._client.retry)

    def update(self) -> None:
        """Move a queued task, which races with the workers' claims."""
        key = self._pick_task(self._rng.choice(("scheduled", "pending"))) or self._rng.choice(self._recent).id
        delay_ms, priority = self._rng.choice((0, work.DELAY_MS)), self._rng.choice((None, 0, 255))
        request = partial(self._client.update, delay=delay_ms / 1000, priority=priority)
        self._change("update", key, request, delay_ms=delay_ms)

    def purge(self) -> None:
        self._change("purge", self._rng.choice(self._recent).id, self._client.purge)

    def pause(self) -> None:
        """Pause or, more often, resume a queue. If this client is killed, the other clients resume it."""
        queue, paused = self._rng.choice(work.QUEUES), self._rng.random() < 0.3
        key = self._recorder.call("queue", queue=queue, paused=paused)
        try:
            if paused:
                self._client.pause(queue, "torture run", by=self._recorder.by)
            else:
                self._client.resume(queue)
        except TqError:
            return  # The outcome is unknown
        self._recorder.answered(key, index=self._client.last_index)

    def _pick_task(self, state: str) -> bytes | None:
        """Return the ID of a recent task in this state from any client, or None."""
        try:
            listed = self._client.list(queue=self._rng.choice(work.QUEUES), state=state, limit=20).tasks
        except TqError:
            return None
        tasks = [task for task in listed if (task.created_at or 0) >= self._begun_s]
        return uuid.UUID(self._rng.choice(tasks).id).bytes if tasks else None

    def _change(self, verb: str, id: bytes, request: Callable[[bytes], str], **fields: int) -> None:
        key = self._recorder.call(verb, ids=[id.hex()], **fields)
        try:
            state = request(id)
        except (InvalidState, NotFound) as error:
            self._recorder.answered(key, index=self._client.last_index, error=error.code)
        except TqError:
            return  # The outcome is unknown
        else:
            self._recorder.answered(key, index=self._client.last_index, states=[state])


def spec_of(task: work.Work) -> TaskSpec:
    return TaskSpec(
        type=task.type,
        payload=task.payload,
        id=task.id,
        queue=task.queue,
        priority=task.priority,
        delay=task.delay_ms / 1000 if task.delay_ms else None,
        expires_in=work.EXPIRES_MS / 1000 if task.expires else None,
        deadline=work.DEADLINE_MS / 1000 if task.deadline else None,
        idempotency_key=task.key,
        unique=task.unique,
        retry=Retry(max_attempts=work.ATTEMPTS_MAX, backoff_base=work.RETRY_MS / 1000),
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--brokers", required=True)
    parser.add_argument("--history", type=Path, required=True)
    parser.add_argument("--by", required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--begun", type=float, required=True)
    parser.add_argument("--mixed", action="store_true")
    options = parser.parse_args()
    by = f"{options.by}-{time.monotonic_ns()}"  # A restarted process is a different writer.
    with Client(options.brokers) as client, orders.app.use(client):
        rng = random.Random(f"{options.seed}-{by}")
        submitter = Submitter(client, Recorder(options.history, by), rng, options.begun, is_mixed=options.mixed)
        while not (options.history / work.STOP).exists():
            submitter.run_once()


if __name__ == "__main__":
    main()
