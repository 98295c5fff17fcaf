"""``python -m tests.tools.mutants``, behind ``make mutants``: plant each bug in a copy of the
source and see that something catches it.

What caught a bug the last time stands in ``caught.json`` and is tried first: then a bug takes seconds. Where that does
not see it any more, the tests of the changed files run, and then suite by suite, up to the first failure, all that
looks for such bugs. What nothing catches ends this with 1: the proof has a hole.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.tools.mutants import cluster, raft, steps
from tests.tools.mutants.plant import Mutant, plant
from tests.tools.mutants.suites import Found, Suite, Tests, again, sources

CAUGHT = Path(__file__).with_name("caught.json")
MUTANTS: dict[Mutant, tuple[Suite, ...]] = {
    **dict.fromkeys(raft.MUTANTS, raft.SUITES),
    **dict.fromkeys(cluster.MUTANTS, cluster.SUITES),
    **dict.fromkeys(steps.MUTANTS, steps.SUITES),
}
STORIES = 1
"""Place of the random stories in both."""


def suites(copy: Path, mutant: Mutant, by: str | None) -> Iterator[Suite]:
    """In the order in which they are tried."""
    if by:
        yield again(by)
    for path in dict.fromkeys([change.path for change in mutant.changes]):
        package, _, name = path.removeprefix("tq/").rpartition("/")
        own = f"tests/unit/{package}/test_{name}"
        if (copy / own).exists():
            yield Tests((own,))
    yield from MUTANTS[mutant]


def look(copy: Path, mutant: Mutant, tried: Iterable[Suite]) -> Found | None:
    """What sees the bug."""
    before = plant(copy, mutant.name, mutant.changes)
    try:
        return next((found for suite in tried if (found := suite.look(copy)) is not None), None)
    finally:
        for file, text in before.items():
            file.write_text(text)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mutants", description=__doc__)
    parser.add_argument("--only", help="those whose name contains this")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="begin with no other one after these")
    parser.add_argument("--random", action="store_true", help="see what random stories catch alone; takes hours")
    options = parser.parse_args()
    chosen = [mutant for mutant in MUTANTS if not options.only or options.only in mutant.name]
    random.shuffle(chosen)  # so that short runs get to all of them in time
    caught = json.loads(CAUGHT.read_text("utf-8"))
    survivors = []
    new: set[str] = set()  # tests
    seen = 0
    end_s = time.monotonic() + options.minutes * 60
    with sources() as copy:
        for mutant in chosen:
            if time.monotonic() > end_s:
                break
            began_s = time.monotonic()
            by = caught.get(mutant.name)
            found = look(copy, mutant, [MUTANTS[mutant][STORIES]] if options.random else suites(copy, mutant, by))
            seen += 1
            print(f"{seen}/{len(chosen)} {mutant.name} ({time.monotonic() - began_s:.0f} s)")
            print(f"    {f'{found.by}: {found.why}' if found else 'NOT CAUGHT'}", flush=True)
            if found is None:
                survivors.append(mutant.name)
            elif found.by and found.by != by and not options.random:
                caught[mutant.name] = found.by
                new |= {found.by} if "::" in found.by else set()
                names = {each.name for each in MUTANTS}
                kept = {name: by for name, by in sorted(caught.items()) if name in names}
                CAUGHT.write_text(json.dumps(kept, indent=1, ensure_ascii=False) + "\n", "utf-8")
        by_itself = Tests(tuple(sorted(new))).look(copy) if new else None
    if by_itself is not None:
        sys.exit(f"{by_itself.by} fails without a bug, too: {by_itself.why}")
    print(f"{seen - len(survivors)} of {seen} caught; {len(chosen) - seen} were not tried")
    for name in survivors:
        print(f"survived: {name}")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
