"""``crash_at_each_step``, which checks that a durable task has the same outcome wherever its worker dies."""

import warnings
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Self

from tq.durable.replay.matching import advice_for
from tq.errors import RemoteError, TqError
from tq.model import step_record
from tq.model.divergence import Cause
from tq.model.enums import Reason
from tq.model.step_record import Kind
from tq.statemachine.views import queries
from tq.testing.in_memory import MemoryBroker
from tq.testing.worker import CrashInjector
from tq.verdicts import Fatal, parts_of

NEVER = 0  # Writes are numbered from 1, so the worker never reaches this one.
RUN_TIMEOUT_S = 400 * 86_400.0  # In virtual time.
DIVERGED = Reason.DIVERGED.name.lower()


class _CrashRun(MemoryBroker):
    """One run of a task with two workers, one of which may be killed just before a chosen write."""

    failure: TqError | None = None
    """The error that the task's result raised, or None if the task completed."""

    _runs_schedules = False  # Scheduled tasks are not under test, and would run throughout the task's sleeps.

    def __enter__(self) -> Self:
        super().__enter__()
        self._apps_without_workers: list[Any] = []
        return self

    def run_task(
        self, task: Any, args: tuple[Any, ...], kwargs: dict[str, Any], signals: Mapping[Any, Any], crash_at: int
    ) -> tuple[Any, int]:
        """Run the task to its end, and return its outcome and the number of writes that it sent to the broker.

        The writes are the step records and the final result. The worker is killed just before write number
        ``crash_at``, unless that is ``NEVER``. ``signals`` maps signals to the values to send to the task. The outcome
        is the task's result, or a comparable description of its error.
        """
        injector = CrashInjector(crash_at)
        self.use(task.app)
        self._start_workers(task.app, injector)
        handle = task.submit(*args, **kwargs)
        injector.task_id = bytes.fromhex(handle.id.replace("-", ""))
        for signal, values in signals.items():
            for value in values:
                signal.send(handle, value)
        self._run_to_end(injector)
        outcome: Any
        try:
            outcome = handle.result(timeout=0)
        except TqError as error:
            self.failure = error
            remote: RemoteError | None = getattr(error, "remote", None)
            outcome = (type(error).__name__, None if remote is None else (remote.type, remote.message))
        self._check_replay(injector.task_id)
        return outcome, injector.count

    def _start_workers(self, app: Any, injector: CrashInjector) -> None:
        """Start two workers, so that one can take over when the injector kills the other."""
        for _ in range(2):
            self.worker(app).writes = injector

    def _redirect_if_in_handler(self, app: Any) -> None:
        """Also run the tasks of another app that the task uses, because the test cannot start a worker for them."""
        super()._redirect_if_in_handler(app)
        if self._runtime.is_in_handler and app.tasks:
            self._apps_without_workers.append(app)

    def _run_to_end(self, injector: CrashInjector) -> None:
        """Run all tasks to their end. Raises ``AssertionError`` if one pauses, and ``WaitTimeout`` if one hangs."""
        while True:
            self._drive(
                lambda: bool(self._apps_without_workers or self._find_paused()) or self._is_done(),
                RUN_TIMEOUT_S,
                "done",
            )
            if paused_id := self._find_paused():
                divergence = self.client.get(paused_id).divergence
                has_error = divergence is not None and divergence.cause == Cause.ERROR
                problem = "the task has a bug" if has_error else "the task is not deterministic"
                raise AssertionError(f"{problem}: it paused because {divergence and divergence.message}")
            if not self._apps_without_workers:
                return
            self._start_workers(self._apps_without_workers.pop(), injector)

    def _find_paused(self) -> bytes | None:
        return next((task["id"] for task in self._list_waiting() if task["reason"] == DIVERGED), None)

    @property
    def has_failed_unexpectedly(self) -> bool:
        """Whether the task did not complete, although the app's code never raised ``Fatal``."""
        classes = {type(part) for _id, error in self.errors for part in parts_of(error) if isinstance(part, Fatal)}
        # tq's own subclasses of `Fatal` report mistakes, such as a result that cannot be serialized.
        is_deliberate = any(cls is Fatal or not cls.__module__.startswith("tq.") for cls in classes)
        return self.failure is not None and not is_deliberate

    def _check_replay(self, id: bytes) -> None:
        """Raise ``AssertionError`` if the finished task ``id`` did not replay its steps safely.

        There are three such faults:

        - A step ran again after its result was stored.
        - Concurrent calls of a step had equal arguments but different results, so a replay could swap the results.
        - The last run skipped a step that an earlier run had stored.
        """
        leader = self._runtime.leader()
        assert leader is not None, "a single-node broker is always the leader"
        txn, rows = self._runtime.broker(leader).txn, []
        cursor: bytes | None = b""
        while cursor is not None:
            page, cursor = queries.read_steps(txn, id, cursor)
            rows += [step_record.decode(row) for _time_ms, row in page or ()]
        counts = Counter(row.key for row in rows if row.kind is Kind.RESULT)
        repeated = [row.name for row in rows if counts[row.key] > 1]
        assert not repeated, f"step {repeated[0]} ran again after its result was stored"
        runs = [context for context in self._runtime.contexts if context is not None and context.id_bytes == id]
        # Keep only the runs that reached the task's function. Only those have a ``codec``, which is set just before the
        # call.
        called = [context for context in runs if context.codec]
        ambiguous = sorted(
            name for context in called if context.step_log for name in context.step_log.ambiguous_calls.step_names
        )
        assert not ambiguous, (
            f"concurrent branches called step {ambiguous[0]} with equal arguments and got different results, "
            f"so a replay could swap the results. {advice_for(ambiguous[0])}"
        )
        last = max(called, key=lambda context: context.fence)
        # `is_rerun` stays true for as long as a stored step has not been replayed.
        assert not last.is_rerun, (
            "the task is not deterministic: its last run skipped steps that an earlier run had stored. Either a step "
            "gets different arguments on each run, or code outside of steps chooses different steps. Move randomness, "
            "clock reads and I/O into steps."
        )


def crash_at_each_step(task: Callable[..., Any], /, *args: Any, answers: Mapping[Any, Any] = {}, **kwargs: Any) -> None:
    """Check that a durable task has the same outcome wherever its worker crashes.

    The task first runs without a crash. The task then runs again once for each write that it makes, including every
    write to its step history, each checkpoint and its final result. In each of these runs, the worker is killed just
    before a different write. Every run uses a new in-memory broker, where sleeps pass instantly. The task's own side
    effects are real, and are repeated in every run. Tasks that it submits run too, even those of another app. Schedules
    do not run.

    A task that always fails in the same way passes the check. Unless it fails because your code raises ``Fatal``, a
    ``UserWarning`` reports the error, because the steps after that error were not tested.

    Args:
        task: A function decorated with ``@app.durable_task`` or ``@app.task``.
        *args: The task's positional arguments.
        answers: A mapping from promises to the values that complete them automatically, such as ``{approval: True}``.
            You can also map a signal to a list of values, such as ``{item_added: ["a", "b"]}``. Those values are sent
            right after the task is submitted.
        **kwargs: The task's keyword arguments.

    Raises:
        AssertionError: A crash changed the outcome, a stored step ran again, a replay took a different path, or
            concurrent branches could swap step results on replay.

    Example:
        ```python
        def test_sell_survives_crashes() -> None:
            crash_at_each_step(sell, "order-17", 4200)
        ```
    """
    # `answers` mixes promises and signals. Only a signal has a `receive` method.
    signals = {key: values for key, values in answers.items() if hasattr(key, "receive")}
    answers = {key: value for key, value in answers.items() if key not in signals}
    # Use a single node, and skip the final check of tq's own guarantees. `count` is the number of writes.
    with _CrashRun(size=1, check=False, answers=answers) as run:
        expected, count = run.run_task(task, args, kwargs, signals, crash_at=NEVER)
        if run.has_failed_unexpectedly:
            warnings.warn(
                f"the task fails even without a crash, so only the steps before its error are tested: {run.failure}. "
                "If the failure is intended, raise `Fatal` or expect this warning.",
                stacklevel=2,
            )
    for number in range(1, count + 1):
        with _CrashRun(size=1, check=False, answers=answers) as run:
            try:
                outcome, _ = run.run_task(task, args, kwargs, signals, crash_at=number)
                assert outcome == expected, (
                    f"the outcome was {outcome!r:.200} after a crash, but {expected!r:.200} without one"
                )
            except AssertionError as error:
                error.add_note(f"the worker was killed just before write {number} of {count}")
                raise
