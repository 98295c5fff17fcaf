"""Records a node, simulates power loss at the recorded calls, and restarts the node from each resulting disk."""

import os
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

import attrs

from tests.system.powerloss import preload, strace
from tests.system.powerloss.calls import Call, Mark, RecordingFailed
from tests.system.powerloss.disk_model import LOSSES, DiskModel
from tests.system.powerloss.restart import restart
from tq.errors import DataDamaged
from tq.sim.faults import choose_bit_to_flip
from tq.sim.random import SeededRandom
from tq.system import RealDisk

RECORDERS: tuple[ModuleType, ...] = (strace, preload)
MEMORY = Path("/dev/shm")
BIT_ROT = "bit rot"  # Any subset of the sectors survives, and one stored bit flips.
MODES = (*LOSSES, BIT_ROT)


@attrs.define
class Report:
    """The number of recorded calls by kind, of power-loss points, and of restarts by loss mode."""

    calls: Counter[str] = attrs.field(factory=Counter)
    points: int = 0
    starts: Counter[str] = attrs.field(factory=Counter)

    def lines(self) -> Iterator[str]:
        yield f"{sum(self.calls.values())} calls: " + _counts(self.calls)
        yield f"{self.points} points, {sum(self.starts.values())} starts: " + _counts(self.starts)


@attrs.frozen
class Killed:
    """The disk of a killed process, whose unsynced writes are still in the kernel's page cache."""

    disk_model: DiskModel
    ack_log: list[str]

    @staticmethod
    def at(calls: list[Call], number: int) -> Killed:
        """Return the state after the call with this index."""
        disk_model = DiskModel()
        for call in calls[: number + 1]:
            disk_model.begin(call)
            disk_model.end(call)
        return Killed(disk_model, [call.line for call in calls[: number + 1] if isinstance(call, Mark)])


def skip_reason() -> str | None:
    """Return the reason why no recorder can be used here, or None."""
    reasons = [recorder.skip_reason() for recorder in RECORDERS]
    return None if None in reasons else "; ".join(map(str, reasons))


def recorders() -> list[ModuleType]:
    return [recorder for recorder in RECORDERS if recorder.skip_reason() is None]


def record(recorder: ModuleType, seed: int, process_count: int, steps: int, killed: Killed | None = None) -> list[Call]:
    """Record one run of recorded.py, on an empty disk or on the disk of a killed process."""
    with scratch() as folder:
        root, ack_log = folder / "data", folder / "ack_log"
        if killed is not None:
            killed.disk_model.lost("everything", SeededRandom(0)).write_to(root)
            ack_log.write_text("".join(line + "\n" for line in killed.ack_log))
        argv = [
            sys.executable,
            "-m",
            "tests.system.powerloss.recorded",
            str(root),
            str(ack_log),
            str(seed),
            str(process_count),
            str(steps),
        ]
        calls: list[Call] = recorder.record(argv, root, ack_log, folder)
    if not any(isinstance(call, Mark) for call in calls):
        raise RecordingFailed("the process acknowledged nothing, so the recording proves nothing")
    return calls


def lose_power(
    calls: list[Call],
    seed: int,
    modes_at: Callable[[int], tuple[str, ...]],
    report: Report,
    killed: Killed | None = None,
) -> None:
    """Lose power at each call, in each mode that ``modes_at`` returns for the call's index.

    ``killed`` is the process that used the disk before, if any. Raises ``AssertionError`` or ``DataDamaged`` with a
    note that identifies the call.
    """
    random = SeededRandom(seed)
    disk_model = DiskModel() if killed is None else killed.disk_model.copy()
    ack_log = [] if killed is None else list(killed.ack_log)
    report.calls.update(type(call).__name__ for call in calls)
    for number, call in enumerate(calls):
        disk_model.begin(call)
        if isinstance(call, Mark):
            ack_log.append(call.line)
        else:
            modes = modes_at(number)
            report.points += bool(modes)
            for mode in modes:
                report.starts[mode] += 1
                try:
                    lost = disk_model.lost("sectors" if mode == BIT_ROT else mode, random)
                    _start(lost, ack_log, random.below(1 << 30), has_bit_rot=mode == BIT_ROT)
                except BaseException as error:
                    error.add_note(f"seed {seed}, power lost in call {number} of {len(calls)}, {call}, kept: {mode}")
                    raise
        disk_model.end(call)


def everywhere(_number: int) -> tuple[str, ...]:
    return MODES


def some(seed: int, one_in: int) -> Callable[[int], tuple[str, ...]]:
    """Return a selector that picks one random mode at about one in ``one_in`` calls."""
    random = SeededRandom(seed)

    def modes_at(_number: int) -> tuple[str, ...]:
        return (MODES[random.below(len(MODES))],) if random.below(one_in) == 0 else ()

    return modes_at


def _start(disk_model: DiskModel, ack_log: list[str], seed: int, *, has_bit_rot: bool) -> None:
    with scratch() as folder:
        root = folder / "data"
        disk_model.write_to(root)
        if has_bit_rot and any((root / "raft").glob("*.seg")):
            flip = choose_bit_to_flip(RealDisk(str(root)), SeededRandom(seed))
            _flip_bit(root, *flip)
            try:
                restart(root, ack_log, seed)
                return
            except DataDamaged:
                _flip_bit(root, *flip)  # The refused start must have left everything else usable.
        restart(root, ack_log, seed)


def _flip_bit(root: Path, path: str, offset: int, bit: int) -> None:
    data = bytearray((root / path).read_bytes())
    data[offset] ^= 1 << bit
    (root / path).write_bytes(data)


@contextmanager
def scratch() -> Iterator[Path]:
    """Yield a temporary directory, in memory if possible, because thousands of restarts each sync several times."""
    parent = MEMORY if os.access(MEMORY, os.W_OK) else None
    folder = Path(tempfile.mkdtemp(prefix="tq-powerloss-", dir=parent))
    try:
        yield folder
    finally:
        shutil.rmtree(folder)


def _counts(counter: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counter.items()))
