"""The demo's tasks, and an example of a task module. Run them with ``tq worker cluster.demo_tasks``."""

from collections.abc import Iterable
from pathlib import Path

import attrs

from tq import App, Priority, Retry, current

app = App()


@attrs.frozen
class Counts:
    files: int = 0
    lines: int = 0
    words: int = 0

    def __str__(self) -> str:
        return f"{self.files:,} files, {self.lines:,} lines, {self.words:,} words"


@app.task(retry=Retry(max_attempts=3, backoff_base=0.2), concurrency_key="disk", concurrency=6)
def count(path: str) -> Counts:
    """Count the words in a file. At most 6 of these tasks run at a time across all workers."""
    text = Path(path).read_bytes()
    return Counts(1, text.count(b"\n"), len(text.split()))


@app.task
def total(counts: Iterable[Counts]) -> Counts:
    """Sum the results of all ``count`` tasks."""
    files = lines = words = 0
    for one in counts:
        files, lines, words = files + one.files, lines + one.lines, words + one.words
    return Counts(files, lines, words)


@app.cron("@every 1s")
@app.task(queue="reports", priority=Priority.HIGH)
def report() -> str:
    """Report progress. The cluster submits this task every second, in a queue that the report does not count."""
    # A node that has just restarted has outdated counts. After a linearizable read, this client never sees older data.
    app.client.get(current().id, linearizable=True)
    queues = app.client.queues(name="default")
    if not queues:
        return "no tasks were submitted yet"
    queue = queues[0]
    return f"{queue.completed:,} tasks completed, {queue.running} running, {queue.pending_total:,} pending"
