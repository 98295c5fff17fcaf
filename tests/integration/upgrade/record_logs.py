"""Records golden logs (``golden_logs.py``). Add the release to ``released.py`` first, because it computes the digests.

    python -m tests.integration.upgrade.record_logs format NUMBER

records the random logs of a new format.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.integration.upgrade import golden_logs, random_logs, released
from tests.integration.upgrade.golden_logs import RANDOM_LOGS, GoldenLog, Log

RANDOM_LOG_COUNT: Final = 4
RANDOM_ENTRY_COUNT: Final = 100


def record(logs: Sequence[Log], format_: int) -> list[GoldenLog]:
    """Return the logs with the digests of the first release that has ``format_``."""
    commit = next(release.commit for release in released.RELEASES if release.formats >= format_)
    with tempfile.TemporaryDirectory() as folder:
        digests = golden_logs.replay_in_release(released.unpack(Path(folder), commit), logs)
    return [GoldenLog(commit, *pair) for pair in zip(logs, digests, strict=True)]


def record_format(format_: int) -> None:
    """Record random logs of a format, of which the last passes through all earlier formats."""
    path = RANDOM_LOGS / f"format-{format_:02}.xz"
    if path.exists():
        sys.exit(f"{path} exists, and a recorded log must never be regenerated")
    *seeds, last_seed = range(100 * format_, 100 * format_ + RANDOM_LOG_COUNT + 1)
    logs = [random_logs.generate(seed, [format_], RANDOM_ENTRY_COUNT) for seed in seeds]
    logs.append(random_logs.generate(last_seed, range(1, format_ + 1), 2 * RANDOM_ENTRY_COUNT))
    golden_logs.append(path, record(logs, format_))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["format", number]:
            record_format(int(number))
        case _:
            sys.exit(__doc__)
