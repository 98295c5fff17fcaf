"""How much a request may hold, and what it weighs in the log. Judged before it gets
there: the machine would be too late."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge
from tq.model.cbor import check_value_count as check_values

ITEM_BYTES: Final = 40
"""Of an item in a command, beside its texts and data; roughly."""

VALUES_MAX: Final = 200_000
VALUES_CHECK_MIN_BYTES: Final = 256 * limits.KIB
"""In less than that there cannot be too many."""


def check_range(field: str, value: int, low: int, high: int) -> None:
    """Raises InvalidRequest."""
    if not low <= value <= high:
        raise InvalidRequest.of(field, value, f"must be between {low} and {high}")


def check_batch_bytes(field: str, size: int, what: str) -> None:
    """``what`` all together may weigh in one request. Raises PayloadTooLarge."""
    if size > limits.BATCH_BYTES_MAX:
        raise PayloadTooLarge(
            f"the {what} in this request total {size:,} bytes, but the limit is {limits.BATCH_BYTES_MAX:,} bytes per "
            "request. Send fewer at a time",
            detail={"field": field, "value": size, "bound": limits.BATCH_BYTES_MAX},
        )


def check_value_count(field: str, specs: Sequence[bytes], size: int) -> None:
    """Tasks of one request, with ``size`` bytes. Each node has to read them. Raises PayloadTooLarge."""
    if size > VALUES_CHECK_MIN_BYTES:
        try:
            check_values(specs, VALUES_MAX)
        except ValueError as error:
            raise PayloadTooLarge(
                f"the tasks in this request contain more than {VALUES_MAX:,} tags, headers and other values. Send "
                "fewer tasks at a time",
                detail={"field": field, "bound": VALUES_MAX},
            ) from error


def text_bytes(texts: Iterable[str]) -> int:
    """What they weigh in a command, at most."""
    return sum([len(text.encode()) + 2 for text in texts])
