"""Bugs to plant in functions that remember what they did."""

from __future__ import annotations

from tests.tools.mutants.plant import Mutant, mutant_of
from tests.tools.mutants.suites import Suite, Tests

SUITES: tuple[Suite, ...] = (
    Tests(
        (
            "tests/unit/app/durable/test_step.py",
            "tests/unit/app/durable/test_await_tasks.py",
            "tests/unit/app/durable/test_step_random.py",
            "tests/unit/testing/test_crashes.py",
        )
    ),
)


def _steps(name: str, *changes: tuple[str, str, str]) -> Mutant:
    return mutant_of("tq/", name, changes)


MUTANTS = (
    _steps(
        "equal calls of a step are one",
        ("worker/durable/step_log.py", "self._call_counts[key] = count + 1", "self._call_counts[key] = 0"),
    ),
    _steps(
        "the next step begins before the result of the last one is stored",
        ("worker/durable/flush.py", "    await await_until(step_log, step_log.writer.is_flushed)\n    if", "    if"),
    ),
    _steps(
        "an error is remembered though it ends the attempt",
        (
            "app/durable/step_call.py",
            "self.step_log.add_pending_error(self._describe_error(error))",
            "self.step_log.append(self._describe_error(error).row)",
        ),
    ),
    _steps(
        "an error is never remembered",
        ("app/durable/step_call.py", "self.step_log.add_pending_error(self._describe_error(error))", "pass"),
    ),
    _steps(
        "a branch remembers what its siblings raised",
        (
            "worker/durable/branches.py",
            "seen = [error for error in pending if _has_seen(branch, error)]",
            "seen = list(pending)",
        ),
    ),
    _steps(
        "any result counts the attempts anew",
        (
            "worker/durable/step_log.py",
            "not self._is_attempt_count_settled and not self._unreplayed",
            "not self._is_attempt_count_settled",
        ),
    ),
    _steps(
        "a function that is put aside may begin another step",
        (
            "worker/durable/step_log.py",
            " or self.context.cancelled or self.waits.suspension is not None:\n            raise create_stop_error",
            ":\n            raise create_stop_error",
        ),
    ),
    _steps(
        "what a function waits for is submitted anew by each run",
        ("app/durable/submits.py", "digest(operation.step_id(), index.to_bytes(4))", "digest(RealRandom().bytes(16))"),
        (
            "app/durable/submits.py",
            "import CURRENT\n",
            "import CURRENT\nfrom tq.system import RealRandom\n",
        ),
        ("app/durable/submits.py", "        ids[index] = to_text(id)\n", "        pass\n"),
    ),
    _steps(
        "a time-out of a wait begins anew with each run",
        (
            "app/durable/await_tasks.py",
            "        deadline_ms = operation.ends_ms\n",
            "        deadline_ms = step_log.log_ms + 20_000\n",
        ),
    ),
)
