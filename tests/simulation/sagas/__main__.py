"""Check the guarantee of ``wait_for_cleanup`` with consecutive seeds, until one fails or the time is up.

The sagas meet cancellations, deadlines, timeouts, exhausted retries, bugs that match ``pause_on``, killed workers and
leader changes. The workload avoids the guarantee's documented exceptions, and has no network partitions.
"""

import argparse
import random
import sys
import time
from collections import Counter
from itertools import count

from tests.simulation.sagas.scenario import run


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="0 runs one seed")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="the first seed")
    arguments = parser.parse_args()
    end, totals = time.monotonic() + 60 * arguments.minutes, Counter[str]()
    for seed in count(arguments.seed):
        violations, counts = run(seed)
        totals += counts
        if violations or time.monotonic() >= end:
            break
    print(f"seeds {arguments.seed} to {seed}:", ", ".join(f"{name} {n:,}" for name, n in sorted(totals.items())))
    for rule, description in violations:
        print(f"seed {seed}: {rule}: {description}")
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
