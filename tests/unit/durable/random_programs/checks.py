"""The guarantees that every execution of a random program must keep.

- A step whose result is stored does not run again, and a child task or promise is not created twice.
- Unless an attempt has failed, each step receives the argument that it was stored with, so races keep their winners.
- A step keeps its ``step_id`` and its count of failed tries, and gets another ID after continue-as-new.
- Each signal is received once, and the function sees every signal that was removed from the mailbox.
- A signal that wins `first` had arrived when the race ended, so the call does not outlast its timer.
- A replay repeats a recorded cancellation without waiting for its timeout again.
- An unchanged program pauses only because a retry resembles the failed attempt.
- A deployment that changes or removes a stored step pauses the task. A task that a deployment pauses has written
  nothing, so it continues when the deployment is rolled back. There is one exception: if the deployment reorders the
  branches that take a lock, it can replay a failed attempt, record the retry, and only then block at the lock.

A plain ``@app.task`` never pauses, and promises nothing for changed code except that it does not hang. Hangs are
detected in ``runtimes.py``, ``broker.py`` and ``execution.py``.
"""

import json
from collections import defaultdict

from tests.unit.durable.random_programs.generator import KEYED_STEPS, Node
from tests.unit.durable.random_programs.interpreter import STEP_OPTIONS
from tq.model.divergence import Cause, Divergence
from tq.model.step_record import Kind, StepRecord


class Checker:
    """Observes one task.

    Attributes:
        violations: The broken guarantees. They are not raised, because the task function could catch them.
        stored: The arguments of the stored steps and submissions, by site, in the order in which they were stored.
        signal_times_ms: When each signal arrives, by value.
        last_race_end_ms: When the latest winner of a ``first`` call was stored.
        has_error: Whether a step or an awaited task has failed.
        has_failed_attempt: Whether an error has ended an attempt.
        is_mutated: Whether changed code has run, and was not rolled back.
        is_deployment_new: Whether changed code has been deployed, and has not written anything yet.
    """

    def __init__(self, *, is_durable: bool) -> None:
        self.violations: list[str] = []
        self._is_durable = is_durable
        self._all_received: set[int] = set()
        self.signal_times_ms: dict[int, float] = {}
        self.last_race_end_ms = 0
        self._step_ids: dict[str, tuple[int, int, int]] = {}
        self._generation = -1
        self.begin_generation()

    def begin_generation(self) -> None:
        """Forget the history, because the task starts or continues as new."""
        self.stored: dict[int, set[int]] = defaultdict(set)
        self.has_error = self.has_failed_attempt = self.is_mutated = self.is_deployment_new = False
        self._generation += 1
        self._must_pause = False
        # Whether a deployment has reordered the branches that take the lock, and has recorded nothing but retries.
        self._is_lock_order_new = False
        self._submitted: dict[bytes, tuple[int, int]] = {}
        self._first_step_ids: dict[tuple[int, int], str] = {}
        self._failed_tries: dict[bytes, int] = {}
        self._stored_signals: list[int] = []
        self._seen_signals: list[int] = []

    def begin_pass(self) -> list[int]:
        """Return the list in which a new call of the task function collects the signals that it receives."""
        self._seen_signals = []
        return self._seen_signals

    def _expect(self, condition: object, violation: str) -> None:
        if not condition:
            self.violations.append(violation)

    @property
    def _is_path_fixed(self) -> bool:
        """Whether every run takes the same path. A plain task does not record its unhandled errors."""
        return not self.has_failed_attempt if self._is_durable else not (self.has_error or self.is_mutated)

    # ---- New work --------------------------------------------------------------------------------------

    def on_step_started(self, site: int, argument: int, step_id: str) -> None:
        """Check that a step may run. The site of a step without arguments is negative."""
        if site < 0 and (self.is_mutated or not self._is_path_fixed):
            return  # Calls without arguments are equal, so they may exchange their results.
        self._check_not_stored(site, argument)
        call = (self._generation, site, argument)
        self._expect(self._step_ids.setdefault(step_id, call) == call, f"step {site} has the ID of another step")
        if site > 0 and not self.is_mutated:
            first_id = self._first_step_ids.setdefault((site, argument), step_id)
            self._expect(first_id == step_id, f"the ID of step {site} changed")

    def on_task_created(self, id: bytes, site: int, argument: int) -> None:
        """Check that a child task or promise may be created."""
        self._check_not_stored(site, argument)
        self._expect(self.is_mutated or (site, argument) not in self._submitted.values(), f"task {site} was duplicated")
        self._submitted[id] = (site, argument)

    def _check_not_stored(self, site: int, argument: int) -> None:
        stored = self.stored.get(site)
        if stored and (self._is_durable or not self.is_mutated):
            self._expect(argument not in stored, f"the stored call at site {site} ran again")
            self._expect(not self._is_path_fixed, f"the call at site {site} ran again with another argument")

    # ---- The history -----------------------------------------------------------------------------------

    def on_stored(self, record: StepRecord) -> None:
        """Check a new row of the history, and note the work that it proves."""
        self._expect(not self._must_pause, "the task continued although a stored step was changed")
        self.is_deployment_new = False
        self._is_lock_order_new &= record.kind is Kind.RETRY
        if record.is_signal:
            value = json.loads(record.result or b"")
            self._expect(value not in self._all_received, f"signal {value} was received twice")
            self._all_received.add(value)
            self._stored_signals.append(value)
        elif record.kind is Kind.RESULT and record.name in STEP_OPTIONS:
            site, argument, _value = json.loads(record.result or b"")
            self.stored[site].add(argument)
        elif record.kind is Kind.TASKS:
            for site, argument in (self._submitted[id] for id in record.ids if id in self._submitted):
                self.stored[site].add(argument)
        elif record.kind is Kind.TRY:
            expected = self._failed_tries.get(record.key, 0) + 1
            self._expect(record.tries in (0, expected), f"failed try {expected} was stored as {record.tries}")
            self._failed_tries[record.key] = record.tries

    def on_signal_won(self, value: int) -> None:
        """Check the signal that a ``first`` call has returned."""
        if self._is_path_fixed and not self.is_mutated:
            is_in_time = self.signal_times_ms[value] <= self.last_race_end_ms + 1
            self._expect(is_in_time, f"signal {value} won a race that had ended before it arrived")

    def on_timeout_replayed(self, waited_ms: int) -> None:
        """Check an event loop timeout that has expired before the end of the replay."""
        if self._is_durable and self._is_path_fixed and not self.is_mutated:
            self._expect(not waited_ms, f"the replay waited {waited_ms} ms for a timeout that had already expired")

    # ---- Deployments and outcomes ----------------------------------------------------------------------

    def on_deployed(self, old: Node, new: Node) -> None:
        """Note that the next run uses changed code."""
        self.is_mutated = self.is_deployment_new = True
        changed_steps = {node for node in old.walk() if node.kind in KEYED_STEPS} - set(new.walk())
        self._must_pause = self._is_durable and any(node.site in self.stored for node in changed_steps)
        old_locks, new_locks = ([node.site for node in tree.walk() if node.kind == "lock"] for tree in (old, new))
        self._is_lock_order_new = old_locks != new_locks and sorted(old_locks) == sorted(new_locks)

    def on_rolled_back(self) -> None:
        self.is_mutated = self.is_deployment_new = self._must_pause = self._is_lock_order_new = False

    def on_paused(self, divergence: Divergence) -> None:
        self._expect(self._is_durable, "a plain task paused")
        # A retried step can now hold the lock that an earlier record needs. The rollback must still resume the task.
        self.is_deployment_new |= self._is_lock_order_new and divergence.cause == Cause.BLOCKED
        is_allowed = self.is_deployment_new or (divergence.cause == Cause.RESEMBLES and self.has_failed_attempt)
        self._expect(is_allowed, f"the task paused: {divergence.describe()}")

    def on_dead(self, last_run_end: str) -> None:
        """Check that the task died of an error.

        A plain task's run that skips a stored step counts as an attempt, even if it only ends in a suspension.
        """
        may_have_skipped = not self._is_durable and not self._is_path_fixed
        is_allowed = last_run_end in ("failed", "unwound") or (last_run_end == "suspended" and may_have_skipped)
        self._expect(is_allowed, f"the task died after it was {last_run_end}")

    def on_function_finished(self) -> None:
        """Check a run that has returned or continued as new."""
        self._expect(not self._must_pause, "the task finished although a stored step was changed")
        seen, stored = sorted(self._seen_signals), sorted(self._stored_signals)
        self._expect(len(set(seen)) == len(seen), f"the function received a signal twice: {seen}")
        if self._is_path_fixed and not self.is_mutated:
            self._expect(seen == stored, f"the function received the signals {seen}, but consumed {stored}")
