"""Checks combinations of durable operations and circumstances. Exits with 1 if one differs from the plain run."""

import argparse
import gc
import logging
import random
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from fnmatch import filter as matching
from functools import partial
from itertools import chain, combinations, product
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.simulation.combination.case import Case, Checker, Failure
from tests.simulation.combination.circumstances import CIRCUMSTANCES
from tests.simulation.combination.operations import OPERATIONS
from tests.simulation.combination.stages import Stages
from tests.simulation.combination.triggers import Selection, each_point

PROGRESS_S = 30
POINTS_PER_TRIPLE = 2  # Two kinds of fault can have hundreds of combined points. Naming the rows checks them all.
CASE_S_MAX = 600  # In real time, for code that blocks or spins without letting virtual time pass.


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.combination", description=__doc__)
    parser.add_argument("rows", nargs="*", help="check the case with these rows; a glob stands for each matching row")
    parser.add_argument(
        "--pairs", action="store_true", help="check every operation under the given circumstances, or all"
    )
    parser.add_argument("--minutes", type=float, default=10, help="check triples for this long (default: 10)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="selects the order of the triples")
    options = parser.parse_args()
    options.rows = [
        matching([*OPERATIONS, *CIRCUMSTANCES], glob) or parser.error(f"no row matches {glob!r}")
        for glob in options.rows
    ]
    return options


def shuffled_triples(seed: int, minutes: float) -> Iterator[Case]:
    """Yield distinct triples until the time is up, alternating between those with one operation and with two."""
    kinds = [
        [Case((operation,), pair) for operation in OPERATIONS for pair in combinations(CIRCUMSTANCES, 2)],
        [Case(pair, (circumstance,)) for pair in product(OPERATIONS, repeat=2) for circumstance in CIRCUMSTANCES],
    ]
    generator, end = random.Random(seed), time.monotonic() + minutes * 60
    for cases in kinds:
        generator.shuffle(cases)
    while any(kinds) and time.monotonic() < end:
        yield from (cases.pop() for cases in kinds if cases)


def random_points(generator: random.Random, kind: str, points: Sequence[int]) -> list[int]:
    return generator.sample(points, min(len(points), POINTS_PER_TRIPLE))


def check_all(checker: Checker, cases: Iterable[Case], select: Selection) -> dict[str, list[Failure]]:
    """Check the cases, print each new symptom immediately, and return the failures by symptom."""
    groups: dict[str, list[Failure]] = defaultdict(list)
    checked = failed = 0
    printed_at = time.monotonic()

    def print_counts() -> None:
        print(f"{checked} cases, {checker.run_count} runs, {failed} failed cases, {len(groups)} symptoms", flush=True)

    for case in (case for case in cases if case.is_checkable):
        signal.alarm(CASE_S_MAX)
        failures = checker.check(case, select)
        checked, failed = checked + 1, failed + bool(failures)
        for failure in failures:
            if failure.symptom not in groups:
                print(f"NEW {failure}", flush=True)
            groups[failure.symptom].append(failure)
        if time.monotonic() - printed_at > PROGRESS_S:
            printed_at = time.monotonic()
            print_counts()
    signal.alarm(0)
    for symptom, failures in sorted(groups.items()):
        print(f"\n{len(failures)} × {symptom}")
        for failure in failures:
            print(f"    {failure.command}")
    print_counts()
    return groups


def raise_timeout(*_: object) -> None:
    raise TimeoutError(f"the case was still running after {CASE_S_MAX} real seconds")


def main() -> int:
    options = parse_options()
    select = each_point
    if options.pairs:
        selected = list(chain(*options.rows)) or CIRCUMSTANCES
        cases = (Case.of([operation, row]) for row in selected for operation in OPERATIONS)
    elif options.rows:
        cases = (Case.of(list(rows)) for rows in product(*options.rows))
    else:
        print(f"seed {options.seed}")
        cases = shuffled_triples(options.seed, options.minutes)
        select = partial(random_points, random.Random(options.seed))
    logging.disable(logging.ERROR)  # Programs write the lines for their stored logs at a higher level.
    logging.root.addHandler(logging.NullHandler())
    signal.signal(signal.SIGALRM, raise_timeout)
    gc.freeze()
    gc.set_threshold(10_000, 20, 100)
    with TemporaryDirectory() as directory, closing(Stages(Path(directory))) as stages:
        return 1 if check_all(Checker(stages), cases, select) else 0


if __name__ == "__main__":
    sys.exit(main())
