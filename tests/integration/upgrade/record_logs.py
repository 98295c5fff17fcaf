"""Records golden logs (``golden_logs.py``). Add the release to ``released.py`` first, because it computes the digests.

Record the random logs of a new format:

    python -m tests.integration.upgrade.record_logs format NUMBER

Record a log for each gate that has none, from tests that exercise the gate's current rule (``rule_logs.py``). Those
tests must not patch limits or write to the store, because only their log entries are used:

    python -m tests.integration.upgrade.record_logs rules PYTEST_ARGUMENTS...
"""

import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.integration.upgrade import gates, golden_logs, random_logs, released, rule_logs
from tests.integration.upgrade.gates import CONSTANTS, Gate
from tests.integration.upgrade.golden_logs import RANDOM_LOGS, RULE_LOGS, GoldenLog, Log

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


def record_witness(gate: Gate, log: Log) -> None:
    """Record a gate's witness. Record it in the next format too, unless a log already pins the rule to that format."""
    path, format_ = RULE_LOGS / f"{gate.constant}.xz", CONSTANTS[gate.constant]
    logs = record([log], format_ - 1)
    if not gates.rejects_value(gate.constant, format_ + 1, golden_logs.load_rule_logs(gate.constant)):
        logs += record([rule_logs.raise_format(log)], format_)
    golden_logs.append(path, logs)


def record_rules(pytest_arguments: list[str]) -> None:
    wanted = [gate for gate in gates.find_gates() if not gates.is_pinned(gate)]
    for gate, log in rule_logs.find_witnesses(rule_logs.collect(pytest_arguments), wanted):
        if not gates.is_pinned(gate):  # Another gate's witness may depend on this one too.
            record_witness(gate, log)
        wanted.remove(gate)
        print("pinned", gate)
    for gate in wanted:
        print("no witness for", gate)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["format", number]:
            record_format(int(number))
        case ["rules", *pytest_arguments] if pytest_arguments:
            record_rules(pytest_arguments)
        case _:
            sys.exit(__doc__)
