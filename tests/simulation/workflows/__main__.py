"""Play random workflows with consecutive seeds, and summarize the violations by kind, with minimal cases.

The workflows are nested chains and groups with failure policies, error handlers, keys and shared parts. A client
submits them, or a task returns or awaits them. They then meet cancellations, failures, retries, crashes and queue
limits. The test has no leader changes, deadlines or restricted API keys.
"""

import argparse
import logging
import random
import signal
import sys
import time
from collections import defaultdict
from contextlib import suppress

from tests.simulation.workflows.cases import generate
from tests.simulation.workflows.scenario import play
from tests.simulation.workflows.seeds import explain

SEEDS_SHOWN = 12


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.workflows", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10, help="total run time")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="the first seed")
    parser.add_argument("--runs", type=int, help="number of seeds, instead of --minutes")
    parser.add_argument("--examples", type=int, default=2, help="number of cases to shrink and print for each kind")
    parser.add_argument("--kind", default="", help="print only examples whose kind contains this text")
    parser.add_argument("--trace", action="store_true", help="print the events of each example")
    parser.add_argument("--original-handles", action="store_true", help="do not use app.workflow(id), as on 0.9.0")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    logging.disable()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    end = time.monotonic() + 60 * arguments.minutes
    failed: dict[str, list[int]] = defaultdict(list)
    runs = 0
    with suppress(KeyboardInterrupt):
        while time.monotonic() < end if arguments.runs is None else runs < arguments.runs:
            seed = arguments.seed + runs
            case = generate(seed, uses_ids=not arguments.original_handles)
            report = play(case)
            runs += 1
            if report.violation:
                kind = report.violation.kind
                failed[kind].append(seed)
                if len(failed[kind]) <= arguments.examples and arguments.kind in kind:
                    print(explain(seed, case, report, has_trace=arguments.trace), flush=True)
    print(f"{sum(map(len, failed.values()))} of {runs} seeds failed, starting at seed {arguments.seed}")
    for kind, seeds in sorted(failed.items(), key=lambda item: -len(item[1])):
        print(f"{len(seeds):6}  {kind}: seeds {', '.join(map(str, seeds[:SEEDS_SHOWN]))}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
