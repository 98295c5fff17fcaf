"""A pytest plugin that fails the run if a selected test was never reported.

A runner that loses tests would otherwise look like a runner whose tests all pass.
"""

from collections.abc import Sequence

import pytest

LISTED_MAX = 20


class CompletenessCheck:
    def __init__(self) -> None:
        self._selected: set[str] = set()
        self._reported: set[str] = set()
        self._missing: list[str] = []

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._selected.update(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._selected.update(ids)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._reported.add(report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        options = session.config.option
        runs_no_tests = options.collectonly or options.setuponly or options.setupplan
        stopped_early = options.maxfail and session.testsfailed >= options.maxfail
        if runs_no_tests or stopped_early or exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            return
        self._missing = sorted(self._selected - self._reported)
        if self._missing:
            # TESTS_FAILED would invite a retry of the failed tests only, which could then pass.
            session.exitstatus = pytest.ExitCode.INTERNAL_ERROR

    def pytest_unconfigure(self, config: pytest.Config) -> None:
        terminal = config.pluginmanager.get_plugin("terminalreporter")
        if self._missing and terminal is not None:
            terminal.section(f"{len(self._missing)} selected tests were not reported", red=True)
            for test in self._missing[:LISTED_MAX]:
                terminal.write_line(test)
