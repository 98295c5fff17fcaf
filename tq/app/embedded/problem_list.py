"""The result of ``Embedded.problems``."""

from __future__ import annotations

import os
from typing import Any

import attrs

from tq.app.embedded.interfaces import EmbeddableApp
from tq.client.sync_client import Client
from tq.errors import ConfigError
from tq.observability.inspection import UNCHECKED, Inspection
from tq.observability.node_diagnostics import Problem
from tq.util.suggested_commands import address_command, address_commands


def find_problems(app: EmbeddableApp) -> list[Problem]:
    if (obstacle := _find_obstacle(app)) is not None:
        return [obstacle]
    inspection = Inspection()
    inspection.fetch(app.client)
    return _list_problems(app, inspection)


async def afind_problems(app: EmbeddableApp) -> list[Problem]:
    async def call(method: str, **options: Any) -> object:
        return await app.acall(getattr(Client, method), **options)

    if (obstacle := _find_obstacle(app)) is not None:
        return [obstacle]
    inspection = Inspection()
    await inspection.afetch(call)
    return _list_problems(app, inspection)


def report_absent_relay() -> Problem:
    return Problem(UNCHECKED, "today", "Cannot check the outbox, because this process does not run its relay")


def _find_obstacle(app: EmbeddableApp) -> Problem | None:
    """Return why the app has no usable client. It must not ask an unrelated broker at the default address."""
    if not (app.has_client_override or app.brokers or os.environ.get("TQ_BROKERS")):
        return Problem(UNCHECKED, "now", "Cannot check the queue, because the app is not embedded in this process")
    try:
        _ = app.client
    except ConfigError as error:
        return Problem(UNCHECKED, "now", f"Cannot check the queue: {error.message.removesuffix('.')}")
    return None


def _list_problems(app: EmbeddableApp, inspection: Inspection) -> list[Problem]:
    brokers = None if app.has_client_override else app.brokers or os.environ.get("TQ_BROKERS")
    return [
        attrs.evolve(
            problem,
            text=address_commands(problem.text, brokers),
            action=address_commands(problem.action, brokers),
            command=address_command(problem.command, brokers),
        )
        for problem in [*inspection.list_problems(), *inspection.list_gaps()]
    ]
