"""The exceptions that usually mean a bug in the task's code."""

from typing import Final

PROGRAMMING_ERRORS: Final = (NameError, UnboundLocalError, ImportError, ModuleNotFoundError, AttributeError, TypeError)
PROGRAMMING_ERROR_NAMES: Final = frozenset(error.__name__ for error in PROGRAMMING_ERRORS)
"""The broker has only the name of an error's class, so it recognizes no subclass that is not listed."""
