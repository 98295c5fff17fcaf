"""Mutations of durable execution."""

from tests.tools.mutants.plant import Mutant, mutant_of
from tests.tools.mutants.suites import Suite, Tests

SUITES: tuple[Suite, ...] = (
    Tests(
        (
            "tests/unit/durable/test_step.py",
            "tests/unit/durable/test_await_tasks.py",
            "tests/unit/durable/test_replay.py",
            "tests/unit/testing/test_crashes.py",
        )
    ),
    Tests(("tests/unit/durable/test_step_random.py", "tests/unit/durable/test_random_programs.py")),
)


def _steps(name: str, *changes: tuple[str, str, str]) -> Mutant:
    return mutant_of("tq/", name, changes)


MUTANTS = (
    _steps(
        "identical step calls share one record",
        ("durable/replay/step_log.py", "self._call_counts[key] = count + 1", "self._call_counts[key] = 0"),
        ("durable/operations/operation.py", " and self._sequencer.matcher.is_taken(self.key):", " and False:"),
    ),
    _steps(
        "the next step starts before the previous result is stored",
        ("durable/history/writer.py", "        await self.await_until(self.is_flushed)\n        if", "        if"),
    ),
    _steps(
        "an error that ends the attempt is stored",
        (
            "durable/operations/operation.py",
            "step_log.note_end_in_next_record(self.key, has_failed=True)",
            "self.append(record)",
        ),
    ),
    _steps(
        "step errors are never stored",
        ("durable/replay/step_log.py", "            if error.record:\n", "            if False:\n"),
    ),
    _steps(
        "outcomes are replayed in call order",
        (
            "durable/replay/sequencer.py",
            "            if loop is None or (is_due and",
            "            if entry.step.kind is not Kind.CUT or (is_due and",
        ),
    ),
    _steps(
        "a durable task does not hold new calls",
        (
            "durable/replay/sequencer.py",
            "        if not self._step_log.requires_full_replay:\n            return None",
            "        if True:\n            return None",
        ),
    ),
    _steps(
        "a retry forgets the results after the error",
        ("durable/history/entries.py", "attempt_history.reusable[key] = entry.left_by(attempt)", "pass"),
    ),
    _steps(
        "a retry does not check the failed attempt",
        ("durable/history/entries.py", "if index in attempt_indexes]", "if False]"),
    ),
    _steps(
        "the end of a sleep is not recorded",
        (
            "durable/operations/operation.py",
            "            self.step_log.note_end_in_next_record(self.key)\n",
            "            pass\n",
        ),
    ),
    _steps(
        "a cancellation is not recorded",
        (
            "durable/operations/operation.py",
            "            self._timeout_depth = expired_timeout_depth()\n",
            "            return None\n",
        ),
    ),
    _steps(
        "a branch stores its siblings' errors",
        (
            "durable/replay/branches.py",
            "seen = [error for error in pending if _has_seen(branch, error)]",
            "seen = list(pending)",
        ),
    ),
    _steps(
        "any step result resets the attempt count",
        (
            "durable/replay/step_log.py",
            "not self._is_attempt_count_settled and self.is_making_progress",
            "not self._is_attempt_count_settled",
        ),
    ),
    _steps(
        "a suspended task can start another step",
        (
            "durable/replay/step_log.py",
            "        if self.context.cancelled or self.is_stopping:\n",
            "        if self.context.cancelled:\n",
        ),
    ),
    _steps(
        "each replay resubmits the awaited tasks",
        ("durable/operations/submits.py", "_child_seed(operation), index))", "RealRandom().bytes(16), index))"),
        (
            "durable/operations/submits.py",
            "from tq.model import step_record\n",
            "from tq.model import step_record\nfrom tq.system import RealRandom\n",
        ),
        ("durable/operations/submits.py", "        ids[index] = to_text(id)\n", "        pass\n"),
    ),
    _steps(
        "each replay restarts a wait's timeout",
        (
            "durable/operations/await_tasks.py",
            "yield from resume_deadline(operation, self._handle.app, self._timeout_ms)",
            "step_log.log_ms + 20_000",
        ),
    ),
    _steps(
        "a received signal stays in the mailbox",
        ("statemachine/durable/step_log.py", "mailbox.remove(txn, id, *received_signal)", "pass"),
    ),
    _steps(
        "a replay forgets a step's failed tries",
        ("durable/operations/step_tries.py", "if call.kind is Kind.TRY else (0, 0)", "if False else (0, 0)"),
    ),
    _steps(
        "continue-as-new reuses step IDs",
        ("durable/context.py", 'self.id_bytes + self.headers.get(RUN_HEADER, "").encode()', "self.id_bytes"),
    ),
    _steps(
        "the winner of first() is not recorded",
        ("durable/operations/race.py", "operation.record_result(index, **extras)", "pass"),
    ),
    _steps(
        "an asyncio task does not see the errors of the branches that it waited for",
        ("durable/replay/branches.py", "holder is not origin and _is_nearest_waiter(branch, pending)", "False"),
    ),
)
