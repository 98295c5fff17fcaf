"""Converts NumPy's scalars, most of which do not inherit from Python's, without importing NumPy."""

from __future__ import annotations

import math
import sys
from typing import Any


def from_numpy(value: Any) -> Any:
    """Return the ``bool``, ``int`` or ``float`` that equals a NumPy scalar. Any other value is returned unchanged."""
    numpy = sys.modules.get("numpy")  # No NumPy value can exist before the module is imported.
    if not issubclass(type(value), getattr(numpy, "generic", ())):
        return value
    # The kind tells durations from integers, although they inherit from them.
    match value.dtype.kind:
        case "b":
            return bool(value)
        case "i" | "u":
            return int(value)
        case "f" if float(value) == value or math.isnan(value):  # A long double may have more digits than a float.
            return float(value)
        case _:
            return value
