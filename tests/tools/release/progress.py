"""Runs the stages of a release, and records the inputs with which each one passed."""

import hashlib
import json
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path

from tests.tools.release.stages import Stage

LISTED_MAX = 3


class Progress:
    """The stages that have passed in a checkout. Each has a file in ``build/release/`` with its inputs' hashes."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._records = root / "build" / "release"

    def why_due(self, stage: Stage) -> str | None:
        """Return the reason why a stage must run, or None if it has passed with its current inputs."""
        record = self._record_of(stage)
        if not record.exists():
            return "it has not passed yet"
        passed, current = json.loads(record.read_text("utf-8")), self._hash_inputs(stage)
        changed = sorted({path for path, _hash in passed.items() ^ current.items()})
        if not changed:
            return None
        others = f" and {len(changed) - LISTED_MAX} more" if len(changed) > LISTED_MAX else ""
        return f"{', '.join(changed[:LISTED_MAX])}{others} changed"

    def run(self, stages: Iterable[Stage]) -> list[Stage]:
        """Run every stage, even after a failure, and return those that failed."""
        return [stage for stage in stages if not self._run_stage(stage)]

    def _run_stage(self, stage: Stage) -> bool:
        print(f"=== {stage.name}", flush=True)
        record = self._record_of(stage)
        record.unlink(missing_ok=True)
        # The hashes are taken first, so that a file that is edited during the run makes the stage due again.
        inputs, started_s = self._hash_inputs(stage), time.monotonic()
        has_passed = subprocess.run(stage.command, cwd=self._root, check=False).returncode == 0
        if has_passed:
            self._records.mkdir(parents=True, exist_ok=True)
            unfinished = record.with_suffix(".tmp")
            unfinished.write_text(json.dumps(inputs, indent=0), "utf-8")
            unfinished.replace(record)
        outcome = "passed" if has_passed else "FAILED"
        print(f"=== {stage.name} {outcome} after {time.monotonic() - started_s:.0f} s", flush=True)
        return has_passed

    def _record_of(self, stage: Stage) -> Path:
        return self._records / f"{stage.name}.json"

    def _hash_inputs(self, stage: Stage) -> dict[str, str]:
        """Hash the working tree instead of a commit, so that a fix can be tested before it is committed."""
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        listed = subprocess.check_output(command, cwd=self._root, text=True, timeout=60).split("\0")
        files = [path for path in listed if (self._root / path).is_file()]
        inputs = stage.select_inputs(self._root, files)
        return {path: hashlib.sha256((self._root / path).read_bytes()).hexdigest() for path in inputs}
