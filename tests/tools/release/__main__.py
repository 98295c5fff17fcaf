"""Runs the stages of a release that are due. When every stage has passed, builds the packages in dist/.

A stage is due until it has passed with its current inputs. The packages need a clean working tree and a date in the
changelog. SHA256SUMS is written last, so its absence means that the release is not ready.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.tools.release import packages
from tests.tools.release.progress import Progress
from tests.tools.release.pythons import ROOT
from tests.tools.release.stages import Stage, list_stages


def main(root: Path, stages: list[Stage], finish: Callable[[], None], arguments: Sequence[str]) -> int:
    """Run the command in a checkout, and return its exit status. ``finish`` builds the packages."""
    by_name = {stage.name: stage for stage in stages}
    parser = argparse.ArgumentParser(prog="python -m tests.tools.release", description=__doc__)
    parser.add_argument(
        "--stage", action="append", choices=by_name, help="run only this stage, even if it has passed; repeatable"
    )
    parser.add_argument("--status", action="store_true", help="only show which stages are due")
    options = parser.parse_args(arguments)
    progress = Progress(root)
    if options.status:
        report(progress, stages, failed=[])
        return 0
    (root / packages.SUMS).unlink(missing_ok=True)
    if options.stage:
        failed = progress.run(by_name[name] for name in options.stage)
        report(progress, stages, failed)
        return 1 if failed else 0
    packages.require_releasable(root)
    failed = progress.run(filter(progress.why_due, stages))
    if not report(progress, stages, failed):
        print("no release: some stages are still due. Fix any failures, and run `make release` again to resume")
        return 1
    packages.require_releasable(root)
    finish()
    return 0


def report(progress: Progress, stages: list[Stage], failed: list[Stage]) -> bool:
    """Print the state of each stage, and return whether all have passed with their current inputs."""
    reasons = {stage: "it FAILED" if stage in failed else progress.why_due(stage) for stage in stages}
    for stage, reason in reasons.items():
        print(f"{stage.name:14} {f'due: {reason}' if reason else 'passed'}")
    return not any(reasons.values())


if __name__ == "__main__":
    sys.exit(main(ROOT, list_stages(), packages.build_release, sys.argv[1:]))
