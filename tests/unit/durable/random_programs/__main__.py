"""Checks many random durable programs, and prints exact counts. Exits with 1 if a program breaks a guarantee.

The programs run on trio, asyncio and threads under both decorators. Each is crashed at up to three random writes, and
mutated code may be deployed between its runs. Raft, the network and the worker's event loop take no part.

``--first-seed 640 --programs 1 --trace`` shows one program's events. Use ``--first-seed`` and ``--end-seed`` to resume
a run or to divide it among processes.
"""

import argparse
import gc
import signal
import sys
import time
from collections import Counter
from itertools import groupby
from typing import NoReturn

from tests.unit.durable.random_programs.case import Case, Counts

CPU_S_MAX = 30  # For one program. A loop that does not wait never reaches the limit on virtual time.


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.unit.durable.random_programs", description=__doc__)
    add = parser.add_argument
    add("--programs", type=int, default=1_000, help="stop after this many distinct programs (default: 1000)")
    add("--first-seed", type=int, default=0, help="start at this seed (default: 0)")
    add("--end-seed", type=int, default=sys.maxsize, help="stop before this seed")
    add("--every-write", type=int, default=101, metavar="N", help="crash every Nth seed at every write (default: 101)")
    add("--progress", type=int, default=5_000, metavar="N", help="print the counts every N programs (default: 5000)")
    add("--trace", action="store_true", help="print each program and its events")
    return parser.parse_args()


def print_counts(title: str, counts: Counts, next_seed: int) -> None:
    print(f"{title} after {time.process_time():.0f} s of CPU time. To continue, pass --first-seed {next_seed}.")
    for topic, group in groupby(sorted(counts.items()), key=lambda item: item[0][0]):
        details = {detail: count for (_topic, detail), count in group}
        listed = ", ".join(f"{detail} {count:,}" for detail, count in details.items())
        print(f"  {topic}: {sum(details.values()):,} ({listed})")
    sys.stdout.flush()


def interrupt_busy_program(*_arguments: object) -> NoReturn:
    raise AssertionError(f"the program hangs: it has used {CPU_S_MAX} s of CPU time")


def main() -> None:
    options = parse_options()
    if not options.trace:
        sys.tracebacklimit = 0  # Formatting the tracebacks of step errors would take much of the time.
    gc.freeze()
    gc.set_threshold(20_000)
    signal.signal(signal.SIGPROF, interrupt_busy_program)
    counts: Counts = Counter()
    checked: set[int] = set()
    seed, failures = options.first_seed, 0
    while seed < options.end_seed and len(checked) < options.programs:
        case = Case(seed, counts, is_traced=options.trace)
        seed += 1
        if hash(case.program) in checked:
            case.count("skipped seeds", "same program as an earlier seed")
            continue
        checked.add(hash(case.program))
        signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX, CPU_S_MAX)
        try:
            case.check(crashes_at_every_write=case.seed % options.every_write == 0)
        except KeyboardInterrupt:
            break
        except BaseException as error:
            if options.trace:
                raise
            failures += 1
            print(f"FAILED {error.__notes__[-1]}: {error!r:.300}", flush=True)
        if len(checked) % options.progress == 0:
            print_counts(f"Progress: {failures} failures", counts, seed)
    signal.setitimer(signal.ITIMER_PROF, 0)
    print_counts(f"Finished: {failures} failures", counts, seed)
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
