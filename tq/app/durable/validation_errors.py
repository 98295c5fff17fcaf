"""Stores and rebuilds Pydantic's ``ValidationError``, which keeps its data outside its arguments and attributes."""

from __future__ import annotations

import json
import sys
from typing import Any


def is_validation_error(cls: type) -> bool:
    """Return whether ``cls`` is Pydantic's ``ValidationError``, without importing Pydantic."""
    return cls is getattr(sys.modules.get("pydantic_core"), "ValidationError", None)


def dump_validation_error(error: Any) -> tuple[Any, ...]:
    """Return the JSON-compatible arguments from which ``load_validation_error`` rebuilds the error.

    The invalid inputs are left out if the model hides them, or if they cannot be represented as JSON.
    """
    _constructor, (title, _details, input_type, hides_input) = error.__reduce__()
    try:
        details = error.json(include_url=False, include_input=not hides_input)
    except ValueError:
        details, hides_input = error.json(include_url=False, include_input=False, include_context=False), True
    return title, json.loads(details), input_type, hides_input


def load_validation_error(title: str, details: list[dict[str, Any]], input_type: str, hides_input: bool) -> Exception:
    """Rebuild a ``ValidationError`` with the stored type, location, message, context and input of each problem.

    ``input_type`` is Pydantic's name for the kind of data that was validated, such as ``"json"``. With ``hides_input``,
    the error's message omits the invalid values.
    """
    core: Any = sys.modules["pydantic_core"]
    problems = [
        {
            "type": core.PydanticCustomError(detail["type"], detail["msg"], detail.get("ctx")),
            "loc": tuple(detail["loc"]),
            "input": detail.get("input"),
        }
        for detail in details
    ]
    error: Exception = core.ValidationError.from_exception_data(title, problems, input_type, hides_input)
    return error
