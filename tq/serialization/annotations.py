"""Reads the annotations of functions and classes without evaluating them.

Python evaluates annotations on first access. That raises ``NameError`` for a class that is defined later or imported
only for type checkers. These helpers leave such names as forward references, which are resolved when they are needed.
"""

import annotationlib
import inspect
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's signature, with undefined names left as forward references."""
    return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)


def annotations_of(cls: type) -> dict[str, Any]:
    """Return a class's own annotations, without inherited ones."""
    return annotationlib.get_annotations(cls, format=annotationlib.Format.FORWARDREF)


class SignatureProxy:
    """A stand-in for a function, which gives ``inspect.signature`` the result of ``signature_of``."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__signature__ = signature_of(function)

    def __call__(self) -> None:
        """Do nothing. This method exists only because ``inspect.signature`` rejects objects that are not callable."""
