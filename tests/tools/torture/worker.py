"""A deliberately misbehaving worker that uses the low-level session API and records its claims.

It reports after its leases have expired, releases tasks, abandons sessions with tasks in them, and claims large
batches. The well-behaved workers are ``tq worker tests.tools.torture.handlers``.
"""

import argparse
import json
import random
import signal
import time
import uuid
from pathlib import Path
from types import FrameType
from typing import Any

from tests.tools.torture import work
from tests.tools.torture.recorder import Recorder
from tq import Client
from tq.errors import SessionLost, StaleFence, TqError

LEASE_SECONDS = 2.0


class MisbehavingWorker:
    def __init__(self, client: Client, recorder: Recorder, rng: random.Random) -> None:
        self.stopping = False
        self._client = client
        self._recorder = recorder
        self._rng = rng
        self._session: Any = None
        self._by = recorder.by
        self._sessions = 0

    def stop(self, _signal: int, _frame: FrameType | None) -> None:
        self.stopping = True

    def run(self) -> None:
        while not self.stopping:
            try:
                self.run_once()
            except SessionLost:
                self._session = None
            except TqError:
                pass  # The broker is unavailable. The client already backs off between attempts.
        if self._session is not None:
            self._session.close()

    def run_once(self) -> None:
        if self._session is None:
            self._sessions += 1
            self._by = f"{self._recorder.by}-{self._sessions}"
            self._session = self._client.register_worker(list(work.TYPES), queues=list(work.QUEUES), name=self._by)
        tasks = self._claim()
        if not tasks:
            return
        if self._rng.random() < 0.01:
            self._session = None  # Abandon the session, which counts as a crash of each task that it holds.
            return
        now, held, late = [], [], []
        for task in tasks:
            action = self._choose_action(task)
            if action == "late":
                late.append(task)
            elif action == "hold":
                held.append(task)
            elif action is not None:
                now.append((task, action))
        self._report(now)
        if held:
            time.sleep(work.HOLD_SECONDS)
            self._report([(task, "complete") for task in held])
        if late:
            time.sleep(LEASE_SECONDS * 1.3)
            self._report([(task, "complete") for task in late])
        elif self._rng.random() < 0.05:
            self._answer_cancels(self._session.heartbeat())

    def _claim(self) -> list[Any]:
        key = self._recorder.call("claim", by=self._by)
        tasks = self._session.claim(self._rng.choice((1, 10, 100)), self._rng.choice((0, 0.2, 1.0)))
        rows = [[task.raw_id.hex(), task.fence, task.attempt, task.crashes] for task in tasks]
        self._recorder.answered(key, index=self._client.last_index, grants=rows)
        return list(tasks)

    def _answer_cancels(self, beat: Any) -> None:
        for cancel in beat.cancel:
            key = uuid.UUID(cancel.id).hex
            call = self._recorder.call("report", by=self._by, items=[[key, cancel.fence, "cancelled", "cancelled"]])
            try:
                response = self._session.cancelled((cancel.id, cancel.fence))
            except StaleFence:
                response = "stale"
            self._recorder.answered(call, index=self._client.last_index, answers=[response])

    def _choose_action(self, task: Any) -> str | None:
        """Return the action for a task. None means ignoring it, which counts as a crash when its lease expires."""
        plan = json.loads(task.payload)["plan"]
        first = task.attempt == 1 and task.crashes == 0
        if plan == "fail" or (plan == "fail-once" and first):
            return "fail"
        if plan == "release-once" and self._rng.random() < 0.5:
            return "release"
        if plan == "snooze-once" and self._rng.random() < 0.5:
            return "snooze"
        if plan == "stale" and task.crashes < 2:
            return "late" if first else "hold"
        if plan == "crash-once" and first:
            return None
        return "fatal" if plan == "fatal" else "complete"

    def _report(self, pairs: list[tuple[Any, str]]) -> None:
        """Report completions in one batch, and other outcomes individually."""
        completes = [task for task, action in pairs if action == "complete"]
        if completes:
            bodies = [work.body_of(task.raw_id, task.fence) for task in completes]
            rows = [[t.raw_id.hex(), t.fence, "complete", body] for t, body in zip(completes, bodies, strict=True)]
            key = self._recorder.call("report", by=self._by, items=rows)
            results = [(task, body.encode()) for task, body in zip(completes, bodies, strict=True)]
            response = self._session.complete_many(results)
            answers = [item if isinstance(item, str) else "stale" for item in response]
            self._recorder.answered(key, index=self._client.last_index, answers=answers)
        for task, action in pairs:
            if action != "complete":
                self._report_one(task, action)

    def _report_one(self, task: Any, action: str) -> None:
        outcome = "fail" if action == "fatal" else action
        key = self._recorder.call("report", by=self._by, items=[[task.raw_id.hex(), task.fence, outcome, action]])
        try:
            if action == "release":
                response = self._session.release(task)
            elif action == "snooze":
                response = self._session.snooze(task, 0.1)
            else:
                response = self._session.fail(task, f"asked to {action}", permanent=action == "fatal")
        except StaleFence:
            response = "stale"
        self._recorder.answered(key, index=self._client.last_index, answers=[response])


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--brokers", required=True)
    parser.add_argument("--history", type=Path, required=True)
    parser.add_argument("--by", required=True)
    parser.add_argument("--seed", type=int, required=True)
    options = parser.parse_args()
    by = f"{options.by}-{time.monotonic_ns()}"  # A restarted process is a different writer.
    with Client(options.brokers) as client:
        rough = MisbehavingWorker(client, Recorder(options.history, by), random.Random(options.seed))
        signal.signal(signal.SIGTERM, rough.stop)
        rough.run()


if __name__ == "__main__":
    main()
