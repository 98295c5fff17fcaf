"""Size limits for requests, and estimates of a command's size in the log.

Handlers check these limits before they propose a command, because the state machine sees it only after it was written.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge
from tq.model import cbor

ITEM_BYTES: Final = 40
"""The approximate size of an item in a command, excluding its strings and data."""

VALUES_MAX: Final = 200_000
VALUES_CHECK_MIN_BYTES: Final = 256 * limits.KIB
"""A request of at most this size cannot contain too many values, so they are not counted."""


def check_range(field: str, value: int, minimum: int, maximum: int) -> None:
    """Raise InvalidRequest unless ``value`` is within the inclusive range."""
    if not minimum <= value <= maximum:
        raise InvalidRequest.out_of_range(field, value, minimum, maximum)


def check_batch_bytes(field: str, size: int, item_name: str) -> None:
    """Raise PayloadTooLarge if the items of one request total more than ``BATCH_BYTES_MAX``."""
    if size > limits.BATCH_BYTES_MAX:
        raise PayloadTooLarge(
            f"the {item_name} in this request total {size:,} bytes, "
            f"but the limit is {limits.BATCH_BYTES_MAX:,} bytes per request. Send fewer at a time",
            detail={"field": field, "value": size, "bound": limits.BATCH_BYTES_MAX},
        )


def check_value_count(field: str, specs: Sequence[bytes], size: int) -> None:
    """Raise PayloadTooLarge if ``specs``, which total ``size`` bytes, contain more than ``VALUES_MAX`` CBOR values.

    Every node must decode these tasks, and a huge number of tiny values would block it for seconds.
    """
    if size > VALUES_CHECK_MIN_BYTES:
        try:
            cbor.check_value_count(specs, VALUES_MAX)
        except ValueError as error:
            raise PayloadTooLarge(
                f"the tasks in this request contain more than {VALUES_MAX:,} tags, headers and other values. Send "
                "fewer tasks at a time",
                detail={"field": field, "bound": VALUES_MAX},
            ) from error


def text_bytes(texts: Iterable[str]) -> int:
    """Estimate the size of these strings in a Raft log entry, allowing two bytes for each string's CBOR header."""
    return sum([len(text.encode()) + 2 for text in texts])
