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
        ("worker/durable/step_log.py", "self._counts[key] = count + 1", "self._counts[key] = 0"),
    ),
    _steps(
        "the next step begins before the result of the last one is stored",
        ("worker/durable/flush.py", "    await await_(memory, memory.rows.is_stored)\n    if", "    if"),
    ),
    _steps(
        "an error is remembered though it ends the attempt",
        ("app/durable/step_call.py", "self.memory.saw(self._seen(error))", "self.memory.write(self._seen(error).row)"),
    ),
    _steps(
        "an error is never remembered",
        ("app/durable/step_call.py", "self.memory.saw(self._seen(error))", "pass"),
    ),
    _steps(
        "a branch remembers what its siblings raised",
        (
            "worker/durable/branches.py",
            "seen = [one for one in waiting if _has_seen(branch, one)]",
            "seen = list(waiting)",
        ),
    ),
    _steps(
        "any result counts the attempts anew",
        ("worker/durable/step_log.py", "not self._is_counted and not self._unasked", "not self._is_counted"),
    ),
    _steps(
        "a function that is put aside may begin another step",
        (
            "worker/durable/step_log.py",
            " or self.context.cancelled or self.waits.aside is not None:\n            raise stopping",
            ":\n            raise stopping",
        ),
    ),
    _steps(
        "what a function waits for is submitted anew by each run",
        ("app/durable/submits.py", "digest(one.step_id(), number.to_bytes(4))", "digest(RealRandom().bytes(16))"),
        (
            "app/durable/submits.py",
            "import CURRENT\n",
            "import CURRENT\nfrom tq.system import RealRandom\n",
        ),
        ("app/durable/submits.py", "        ids[number] = to_text(id)\n", "        pass\n"),
    ),
    _steps(
        "a time-out of a wait begins anew with each run",
        (
            "app/durable/await_tasks.py",
            "        ends_ms = one.ends_ms\n",
            "        ends_ms = memory.log_ms + 20_000\n",
        ),
    ),
)
