"""What is tried again every second says once that it fails, and once that it goes on."""

from __future__ import annotations

import logging

import attrs

from tq.errors import TqError


@attrs.define
class Outage:
    """
    Args:
        what: goes on, as "tasks are claimed".
    """

    log: logging.Logger
    what: str
    is_on: bool = False

    def goes_on(self, error: TqError) -> None:
        if not self.is_on:
            self.is_on = True
            self.log.warning("tq: %s failed, retrying: %s", self.what, error)

    def is_over(self) -> None:
        if self.is_on:
            self.is_on = False
            self.log.warning("tq: resumed %s", self.what)
