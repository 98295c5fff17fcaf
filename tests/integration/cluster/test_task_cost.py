"""Budgets for the work that one task causes in each process. ``make bench-counts`` shows where it is spent."""

from contextlib import closing
from itertools import islice

from tests.tools.bytecodes.measure import take_samples

SAMPLES_MAX = 300
BUDGETS = {  # Instructions and calls of C code. The comments have the counts of 0.15.0.
    ("submission", "Client"): (2_400, 145),  # 2,227 and 134
    ("submission", "Leader"): (10_700, 440),  # 12,358 and 475
    ("start", "Client"): (2_400, 145),  # 2,237 and 134
    ("start", "Leader"): (18_000, 780),  # 19,149 and 792
    ("start", "Worker"): (5_000, 210),  # 4,643 and 195
    ("result", "Client"): (4_800, 320),  # 4,485 and 301
    ("result", "Leader"): (15_000, 600),  # 16,052 and 621
    ("result", "Worker"): (5_800, 210),  # 5,262 and 185
}


def test_one_task_stays_within_its_budgets():
    """Timers add work to some samples, so each budget needs only one sample that meets it."""
    unmet = {key: [] for key in BUDGETS}
    with closing(take_samples()) as rounds:
        for samples in islice(rounds, SAMPLES_MAX):
            for key in list(unmet):
                counts = samples[key].instructions.total(), samples[key].c_calls.total()
                unmet[key].append(counts)
                if all(budget / 2 < count <= budget for count, budget in zip(counts, BUDGETS[key], strict=True)):
                    del unmet[key]
            if not unmet:
                break
    assert {key: min(counts) for key, counts in unmet.items()} == {}
