"""Mutations of durable execution."""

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
        "identical step calls share one record",
        ("worker/durable/step_log.py", "self._call_counts[key] = count + 1", "self._call_counts[key] = 0"),
    ),
    _steps(
        "the next step starts before the previous result is stored",
        ("worker/durable/flush.py", "    await await_until(step_log, step_log.writer.is_flushed)\n    if", "    if"),
    ),
    _steps(
        "an error that ends the attempt is stored",
        (
            "app/durable/step_call.py",
            "self.step_log.add_pending_error(self._describe_error(error))",
            "self.step_log.append(self._describe_error(error).row)",
        ),
    ),
    _steps(
        "step errors are never stored",
        ("app/durable/step_call.py", "self.step_log.add_pending_error(self._describe_error(error))", "pass"),
    ),
    _steps(
        "a branch stores its siblings' errors",
        (
            "worker/durable/branches.py",
            "seen = [error for error in pending if _has_seen(branch, error)]",
            "seen = list(pending)",
        ),
    ),
    _steps(
        "any step result resets the attempt count",
        (
            "worker/durable/step_log.py",
            "not self._is_attempt_count_settled and not self._unreplayed",
            "not self._is_attempt_count_settled",
        ),
    ),
    _steps(
        "a suspended task can start another step",
        (
            "worker/durable/step_log.py",
            " or self.context.cancelled or self.waits.suspension is not None:\n            raise create_stop_error",
            ":\n            raise create_stop_error",
        ),
    ),
    _steps(
        "each replay resubmits the awaited tasks",
        ("app/durable/submits.py", "digest(operation.step_id(), index.to_bytes(4))", "digest(RealRandom().bytes(16))"),
        (
            "app/durable/submits.py",
            "import CURRENT\n",
            "import CURRENT\nfrom tq.system import RealRandom\n",
        ),
        ("app/durable/submits.py", "        ids[index] = to_text(id)\n", "        pass\n"),
    ),
    _steps(
        "each replay restarts a wait's timeout",
        (
            "app/durable/await_tasks.py",
            "        deadline_ms = operation.ends_ms\n",
            "        deadline_ms = step_log.log_ms + 20_000\n",
        ),
    ),
)
