"""Handlers made from plain functions."""

from collections.abc import Callable
from typing import Any

from tq.worker.context import Context
from tq.worker.handlers import Handler

Function = Callable[[bytes, Context], Any]


def plain(function: Function, give_up_on: Callable[[BaseException], bool] | None = None) -> Handler:
    return Handler("t", function, "thread", "text/plain", give_up_on)
