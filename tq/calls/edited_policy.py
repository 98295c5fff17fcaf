"""Lets a repeated request use the policy (``declared_options.POLICY``) of its first submission."""

from __future__ import annotations

from typing import Any

import attrs

from tq.calls.interfaces import AppInterface
from tq.client.specs import Retry, TaskSpec
from tq.errors import TqError


def earlier_policy(app: AppInterface, spec: TaskSpec, conflict: TqError | None) -> dict[str, Any]:
    """Return the differing values that ``conflict`` reports, for the options that ``spec`` has from its declaration."""
    if conflict is None or "earlier" not in conflict.detail or spec.type not in app.tasks:
        return {}
    policy = {name: _from_wire(name, value) for name, value in conflict.detail["earlier"].items()}
    options: dict[str, Any] = {name: app.tasks[spec.type].chosen.get(name) for name in policy}
    declared = attrs.evolve(spec, **options)  # This converts durations to seconds.
    return {name: value for name, value in policy.items() if getattr(spec, name) == getattr(declared, name)}


def _from_wire(name: str, value: Any) -> Retry | float | None:
    if name == "retry":
        attempts_max, *thousandths = value
        return Retry(attempts_max, *[each / 1000 for each in thousandths])
    return None if value is None else float(value / 1000)
