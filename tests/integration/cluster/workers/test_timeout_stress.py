"""A short form of ``python -m tests.tools.timeouts``."""

from tests.integration.cluster.processes import Sandbox
from tests.tools.timeouts.__main__ import run


def test_timeouts_damage_no_other_task(sandbox: Sandbox) -> None:
    report = run(sandbox, in_threads=30, in_processes=3)
    assert not report.problems
    assert report.completed == 33
