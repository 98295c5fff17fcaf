"""The exception that checkers raise during a simulation."""

from __future__ import annotations


class InvariantViolation(AssertionError):
    """An error that reports a violated guarantee."""
