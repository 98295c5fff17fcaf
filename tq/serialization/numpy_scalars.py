"""Converts NumPy's arrays and scalars, most of which do not inherit from Python's, without importing NumPy."""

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


def from_array(value: Any) -> Any:
    """Return a NumPy array of numbers or booleans as a list, which may be nested. Return any other value unchanged."""
    is_array = issubclass(type(value), getattr(sys.modules.get("numpy"), "ndarray", ()))
    return value.tolist() if is_array and value.ndim and value.dtype.kind in "biuf" else value
