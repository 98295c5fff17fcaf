"""Estimates and formats the progress of a long copy."""

from typing import Final

from tq.model.status import ByteProgress
from tq.util.units import format_rough_duration

ESTIMATE_AFTER_MS: Final = 1_000
_UNITS: Final = ("bytes", "KiB", "MiB", "GiB", "TiB")


def estimate_progress(done_bytes: int, total_bytes: int, elapsed_ms: int) -> ByteProgress:
    """Estimate the time remaining from the average speed so far. ``total_bytes`` may be an underestimate."""
    total_bytes = max(total_bytes, done_bytes)
    is_speed_known = done_bytes and elapsed_ms >= ESTIMATE_AFTER_MS
    left_ms = (total_bytes - done_bytes) * elapsed_ms // done_bytes if is_speed_known else None
    return {"bytes": done_bytes, "of_bytes": total_bytes, "left_ms": left_ms}


def format_progress(progress: ByteProgress) -> str:
    """Format progress as in ``1.2 of 3.4 GiB, about 2 min left``."""
    done_bytes, total_bytes, left_ms = progress["bytes"], progress["of_bytes"], progress["left_ms"]
    exponent = next((power for power in range(len(_UNITS)) if total_bytes < 1024 ** (power + 1)), len(_UNITS) - 1)
    spec = ".1f" if exponent else ".0f"
    text = f"{done_bytes / 1024**exponent:{spec}} of {total_bytes / 1024**exponent:{spec}} {_UNITS[exponent]}"
    return text if left_ms is None else f"{text}, about {format_rough_duration(max(1, round(left_ms / 1000)))} left"
