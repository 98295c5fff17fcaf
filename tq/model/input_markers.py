"""The prefixes with which a workflow marks the parameter names of a task's inputs."""

from __future__ import annotations

from typing import Final

SKIP_FAILED_MARKER: Final = "*"
KEEP_FAILED_MARKER: Final = "+"
DELEGATED_MARKER: Final = "="
"""Replaces a parameter name to mark the input as the result of a workflow that the task returned.

If that workflow ends in a group, one of the ``GROUP_MARKERS`` may follow.
"""
GROUP_MARKERS: Final = SKIP_FAILED_MARKER + KEEP_FAILED_MARKER
"""The prefixes of a parameter name that receives a group's results. Failed members are skipped or kept as errors."""
