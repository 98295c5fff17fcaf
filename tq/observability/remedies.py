"""How to get more from workers. An operator starts and stops them, but an embedded worker is part of an application."""

from __future__ import annotations

from typing import Final, NamedTuple

from tq.util.shell_quote import command as quote_command


class Remedy(NamedTuple):
    """An action that starts in lower case, and its command, in which ``{}`` stands for a queue or a worker."""

    action: str
    command: str = ""

    def about(self, name: str) -> Remedy:
        return self._replace(command=quote_command(self.command, name)) if "{}" in self.command else self


class Remedies(NamedTuple):
    """The remedy for each problem whose fix depends on how the workers are run."""

    no_worker: Remedy
    unserved_queue: Remedy
    unserved_type: Remedy
    backlog: Remedy
    full_queue: Remedy
    blocked_loop: Remedy
    stuck_tasks: Remedy
    failing_worker: Remedy
    lost_worker: Remedy
    mismatch: Remedy


SEPARATE_REMEDIES: Final = Remedies(
    no_worker=Remedy("start a worker", "tq worker MODULE"),
    unserved_queue=Remedy("start a worker", "tq worker MODULE --queues {}"),
    unserved_type=Remedy("start a worker that defines this task", "tq worker MODULE --queues {}"),
    backlog=Remedy("start more workers", "tq workers"),
    full_queue=Remedy("start more workers, or raise the limit", "tq queues set {} --max-length N"),
    blocked_loop=Remedy(
        "find the blocking call in the worker's log, and move it to a `def` task or a thread", "tq workers"
    ),
    stuck_tasks=Remedy("restart the worker", "tq workers"),
    failing_worker=Remedy("check its log, and stop it if it is broken", "tq workers drain {}"),
    lost_worker=Remedy("check its log and its machine, and that it has been replaced", "tq workers"),
    mismatch=Remedy("run the release that began them with `tq worker --fallback`, or else resolve them", "tq resolve"),
)
EMBEDDED_REMEDIES: Final = Remedies(
    no_worker=Remedy("start or restart the application that runs the tasks"),
    unserved_queue=Remedy("start or restart the application, and check that its tasks or its `queues` name this queue"),
    unserved_type=Remedy("restart the application with code that imports the missing tasks, or cancel them"),
    backlog=Remedy("raise the application's `concurrency`"),
    full_queue=Remedy("raise the application's `concurrency`, or the limit", "tq queues set {} --max-length N"),
    blocked_loop=Remedy("find the blocking call in the application's log, and move it to a `def` task or a thread"),
    stuck_tasks=Remedy(
        'restart the application. Give network calls a timeout or use `executor="process"`, and set enough '
        "`spare_threads` to keep other tasks running"
    ),
    failing_worker=Remedy("check the application's log, and restart the application if that process is broken"),
    lost_worker=Remedy("check the application's log for a crash"),
    mismatch=Remedy("deploy matching code, or resolve the tasks", "tq resolve"),
)
