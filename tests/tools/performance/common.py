"""The clusters that the performance page compares, and the format of its figures."""

import math
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tq.bench import host_info
from tq.bench.measurements import format_figure
from tq.util.quantities import pluralize

CLUSTERS = {"One node": 1, "Three nodes": 3}
SECONDS = 3.0


def describe_run(round_count: int) -> list[str]:
    hardware, _load, software, disk = _inspect_host().format_lines()
    return ["", f"{pluralize(round_count, 'round')} · {hardware} · {disk} ·", software]


def describe_run_briefly(round_count: int, *versions: str) -> list[str]:
    host = _inspect_host()
    hardware = f"{host.cores} cores ({host.processor})"
    return ["", " · ".join([f"{round_count} rounds", hardware, f"tq {host.libraries['tq']}", *versions])]


def format_spread(values: Sequence[float]) -> str:
    """Return the median and the range of the rounds' values."""
    median, low, high = (
        "∞" if value == math.inf else format_figure(value)
        for value in (statistics.median(values), min(values), max(values))
    )
    return "∞" if low == "∞" else f"{median} ({low}–{high})"


def _inspect_host() -> host_info.HostInfo:
    with tempfile.TemporaryDirectory() as folder:
        return host_info.gather(Path(folder))
