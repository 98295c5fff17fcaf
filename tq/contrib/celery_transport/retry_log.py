"""What is tried again every second says once that it fails, and once that it goes on."""

from __future__ import annotations

import logging

import attrs

from tq.errors import TqError


@attrs.define
class RetryLog:
    """
    Args:
        what: goes on, as "tasks are claimed".
    """

    log: logging.Logger
    activity: str
    is_failing: bool = False

    def record_failure(self, error: TqError) -> None:
        if not self.is_failing:
            self.is_failing = True
            self.log.warning("tq: %s failed, retrying: %s", self.activity, error)

    def record_success(self) -> None:
        if self.is_failing:
            self.is_failing = False
            self.log.warning("tq: resumed %s", self.activity)
