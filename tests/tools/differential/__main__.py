"""Runs the same seeded programs on the previous release and on the current code, and groups the differences by kind.

There is no oracle. Decide from each kind's examples whether it is a correction or a regression.

The programs cancel, retry, resubmit and signal small workflows, and interrupt the attempts that return them. Runs are
cached in ``build/differential``, and ``make differential SEED=7 RUNS=1`` shows one program.
"""

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.integration.upgrade import released
from tests.support.environment import clear_tq_variables
from tests.tools.differential.comparison import Event, classify, subtract
from tests.tools.differential.programs import generate

RECORDINGS = released.ROOT / "build" / "differential"
SEEDS_SHOWN = 12
Recording = dict[int, list[Event]]


def record(checkout: Path, seeds: range) -> Recording:
    """Return the events of the seeds' programs on a checkout's ``tq``. Programs that it has already run are skipped."""
    sources = [*sorted(checkout.glob("tq/**/*.py")), *map(Path(__file__).with_name, ["programs.py", "player.py"])]
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()
    path = RECORDINGS / f"{digest[:16]}.jsonl"
    RECORDINGS.mkdir(parents=True, exist_ok=True)
    with path.open("a") as output:
        missing = " ".join(map(str, sorted(set(seeds) - read_recording(path).keys())))
        command = [sys.executable, "-m", "tests.tools.differential.player"]
        environ = {**os.environ, "PYTHONPATH": str(released.ROOT), "PYTHONHASHSEED": "0"}
        # The working directory precedes PYTHONPATH, so it selects the version of tq.
        subprocess.run(command, cwd=checkout, env=environ, input=missing, stdout=output, text=True, check=True)
    return read_recording(path)


def read_recording(path: Path) -> Recording:
    return {seed: list(map(Event._make, events)) for seed, events in map(json.loads, path.read_text().splitlines())}


def print_differences(seeds: range, old: Recording, new: Recording, examples: int) -> None:
    kinds: dict[str, list[int]] = defaultdict(list)
    different = [seed for seed in seeds if old[seed] != new[seed]]
    for seed in sorted(different, key=lambda seed: len(str(generate(seed)))):
        for kind in classify(generate(seed), old[seed], new[seed]):
            kinds[kind].append(seed)
    for kind, found in sorted(kinds.items()):
        print(f"{len(found):5}  {kind} (seeds {', '.join(map(str, found[:SEEDS_SHOWN]))})")
        for seed in found[:examples]:
            print(f"       seed {seed}, {generate(seed)}")
            print("         -", "; ".join(map(str, subtract(old[seed], new[seed]))))
            print("         +", "; ".join(map(str, subtract(new[seed], old[seed]))))
    print(f"{len(different)} of {len(seeds)} programs differ, in {len(kinds)} kinds.")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.differential", description=__doc__)
    parser.add_argument("--release", default=released.PREVIOUS.commit, help="a commit; defaults to the last release")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--runs", type=int, default=5000, help="number of programs")
    parser.add_argument("--examples", type=int, default=1, help="number of programs to print for each kind")
    options = parser.parse_args()
    clear_tq_variables()
    seeds = range(options.seed, options.seed + options.runs)
    with tempfile.TemporaryDirectory(prefix="tq-differential-") as name, ThreadPoolExecutor(2) as pool:
        checkouts = [released.unpack(Path(name), options.release), released.ROOT]
        old, new = pool.map(lambda checkout: record(checkout, seeds), checkouts)
    print_differences(seeds, old, new, options.examples)


if __name__ == "__main__":
    main()
