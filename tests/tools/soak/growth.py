"""Decides which measurements kept growing in the second half of a run."""

from collections.abc import Mapping, Sequence

Sample = Mapping[tuple[str, str], float]
"""One minute's measurements, by process and name. A name's first word is its kind."""

NOISE = {
    "memory_mb": (1, 0.01),
    "allocations": (10_000, 0.02),
    "objects": (100, 0.1),
    # The charts collect these pairs of histograms for a whole day.
    "objects tq.broker.stats.run_times.Measurements": (200, 0.1),
    "objects collections.Counter": (400, 0.1),
    "descriptors": (4, 0.1),
    "threads": (4, 0.1),
    "series": (20, 0.1),
    "rows": (100, 0.15),
    "disk_mb": (8, 0.15),
    "cpu_ms_per_round": (50, 0.5),
}
"""For each kind or name, the amount and the share that growth must both exceed."""


def find_growth(samples: Sequence[Sample]) -> list[str]:
    """Describe each measurement whose lowest and highest values both rose from the third quarter to the fourth.

    A burst raises only the highest value, and a periodic cleanup keeps both level.
    """
    quarter = len(samples) // 4
    problems = []
    for process, name in sorted(samples[-1]):
        values = [sample.get((process, name), 0) for sample in samples]
        before, after = values[-2 * quarter : -quarter], values[-quarter:]
        amount, share = NOISE.get(name) or NOISE[name.split()[0]]
        if all(pick(after) - pick(before) > max(amount, share * pick(before)) for pick in (min, max)):
            problems.append(f"{process}: {name} grew from {_format_range(before)} to {_format_range(after)}")
    return problems


def _format_range(values: Sequence[float]) -> str:
    return f"{min(values):,.0f}-{max(values):,.0f}"
