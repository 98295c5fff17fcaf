"""What functions and classes declare, without evaluating it.

Since Python 3.14 annotations are code that runs when somebody asks, so a class that stands further
down, or is imported for type checkers alone, raises NameError then. Here such names stay what they are,
and are looked for when they are needed.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    if sys.version_info >= (3, 14):
        import annotationlib

        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(function)


def annotations_of(kind: type) -> dict[str, Any]:
    """Of its own fields, not of those that it inherits."""
    if sys.version_info >= (3, 14):
        import annotationlib

        return annotationlib.get_annotations(kind, format=annotationlib.Format.FORWARDREF)
    return inspect.get_annotations(kind)


class SignatureProxy:
    """Plays a function for those who ask for its signature alone."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.__signature__ = signature_of(function)

    def __call__(self) -> None: ...
