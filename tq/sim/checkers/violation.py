"""The exception that checkers raise during a simulation."""


class InvariantViolation(AssertionError):
    """An error that reports a violated guarantee."""
