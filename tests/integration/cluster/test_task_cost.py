"""Budgets for the work that one task causes in each process. ``make bench-counts`` shows where it is spent."""

from contextlib import closing
from itertools import islice

from tests.tools.bytecodes.measure import take_samples

SAMPLES_MAX = 300
BUDGETS = {  # Instructions and calls of C code. The comments have the counts of 0.15.0.
    ("submission", "Client"): (2_070, 122),  # 2,227 and 134
    ("submission", "Leader"): (9_300, 365),  # 12,358 and 475
    ("start", "Client"): (2_080, 122),  # 2,237 and 134
    ("start", "Leader"): (16_100, 665),  # 19,199 and 791
    ("start", "Worker"): (4_950, 190),  # 4,643 and 195
    ("result", "Client"): (4_500, 245),  # 4,485 and 301
    ("result", "Leader"): (14_150, 550),  # 16,052 and 621
    ("result", "Worker"): (4_850, 175),  # 5,262 and 185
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
