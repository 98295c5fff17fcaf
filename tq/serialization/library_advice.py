"""Advice for the classes of tq and of popular libraries that cannot be serialized. The libraries are not imported."""

from typing import Final

MISSING_VALUE_ADVICE: Final = "Replace it with None, and allow None in its type hint, as in `float | None`"
_ROUNDING: Final = 'and remove any nanoseconds with `.round("us")`'
_ADVICE: Final = {
    ("bson", "ObjectId"): "Convert it with `str()`, and declare `str`",
    ("django", "Promise"): "Convert the lazy string with `str()`",
    ("numpy", "datetime64"): "Convert it to a timezone-aware `datetime`, and declare that type",
    ("numpy", "ndarray"): "Send its `.tolist()` and declare a list, as in `list[float]`, or use a custom codec",
    ("numpy", "timedelta64"): "Convert it to a `timedelta`, and declare that type",
    ("numpy", "bool"): "Declare it as `bool`",
    ("numpy", "floating"): "Declare it as `float`",
    ("numpy", "longdouble"): "Round it with `float()`",
    ("numpy", "integer"): "Declare it as `int`",
    ("pandas", "DataFrame"): "Send its `.to_parquet()` and declare `bytes`, or use a custom codec",
    ("pandas", "NAType"): MISSING_VALUE_ADVICE,
    ("pandas", "NaTType"): "Replace it with None, and allow None in its type hint, as in `datetime | None`",
    ("pandas", "Series"): "Send its `.tolist()` and declare a list, as in `list[float]`, or use a custom codec",
    ("pandas", "Timedelta"): f"Declare it as `timedelta`, {_ROUNDING}",
    ("pandas", "Timestamp"): f"Declare it as `datetime`, {_ROUNDING}",
    ("tq", "TaskHandle"): "Use its `id` instead",
    ("tq", "Workflow"): "Return it from a task, alone or in a `group(...)`, or submit it and use its handle's `id`",
    ("uuid_utils", "UUID"): "Create it with `uuid_utils.compat`, which returns a `uuid.UUID`, and declare that type",
}
"""The advice by top-level package and class name. It applies both to a value and to a declared type."""


def library_advice(cls: type) -> str | None:
    """Return the advice for a class or its closest base class, or None."""
    keys = ((str(base.__module__).partition(".")[0], base.__name__) for base in cls.__mro__)
    return next((_ADVICE[key] for key in keys if key in _ADVICE), None)
