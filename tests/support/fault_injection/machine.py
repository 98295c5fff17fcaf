"""Clock and disk faults for real brokers, injected by a preloaded library (``faulty.c``).

This requires Linux and a C compiler. Example:

    machines = Machines(folder)
    machine = machines.under(broker)      # before the broker starts
    machine.wall_offset_ms = 90_000       # at any time, even while the broker is running
"""

import mmap
import struct
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from tests.system.powerloss.preload import compiler, skip_reason
lazy from tq.devserver.processes import Broker, Process  # The previous release, which benchmarks use, lacks it.

__all__ = ["Delays", "Machine", "Machines", "compile_c", "skip_reason"]

SOURCE = Path(__file__).with_name("faulty.c")

_FAULTS = struct.Struct("=6q")  # as in faulty.c: wall_offset_ms, sync_ms, full, low, slow_syncs, slow_syncs_ns


class Delays(NamedTuple):
    """The number of operations that were delayed, and their measured total duration."""

    count: int
    total_ns: int


class Machine:
    """The faults of one broker's machine. Each fault can be changed at any time."""

    def __init__(self, control: Path) -> None:
        control.write_bytes(bytes(_FAULTS.size))
        with control.open("r+b") as file:
            self._memory = mmap.mmap(file.fileno(), _FAULTS.size)

    def _get(self, index: int) -> int:
        return int(_FAULTS.unpack(self._memory[: _FAULTS.size])[index])

    def _set(self, index: int, value: int) -> None:
        self._memory[index * 8 : index * 8 + 8] = struct.pack("=q", value)

    @property
    def wall_offset_ms(self) -> int:
        """The offset that is added to the wall clock."""
        return self._get(0)

    @wall_offset_ms.setter
    def wall_offset_ms(self, offset_ms: int) -> None:
        self._set(0, offset_ms)

    @property
    def sync_ms(self) -> int:
        """The minimum duration of each sync in the data directory."""
        return self._get(1)

    @sync_ms.setter
    def sync_ms(self, sync_ms: int) -> None:
        self._set(1, sync_ms)

    @property
    def is_full(self) -> bool:
        """Whether writes to the data directory fail with ENOSPC, and no free space is reported."""
        return bool(self._get(2))

    @is_full.setter
    def is_full(self, is_full: bool) -> None:
        self._set(2, int(is_full))

    @property
    def is_low(self) -> bool:
        """Whether no free space is reported, although writes still succeed."""
        return bool(self._get(3))

    @is_low.setter
    def is_low(self, is_low: bool) -> None:
        self._set(3, int(is_low))

    @property
    def slow_syncs(self) -> Delays:
        """The syncs that finished while ``sync_ms`` was set."""
        return Delays(self._get(4), self._get(5))

    def repair(self) -> None:
        self.wall_offset_ms = self.sync_ms = 0
        self.is_full = self.is_low = False


class Machines:
    """A factory of faulty machines. It keeps the compiled library and the control files in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._library = folder / "faulty.so"
        compile_c(SOURCE, self._library, "-shared", "-fPIC", "-D_LARGEFILE64_SOURCE", "-ldl")

    def under(self, broker: Broker) -> Machine:
        """Make ``broker`` run on a faulty machine from its next start, and return that machine."""
        return self.under_process(broker, broker.data, {})

    def under_process(self, process: Process, data: Path, detours: Mapping[int, int]) -> Machine:
        """Make any server run on a faulty machine from its next start, and return that machine.

        Disk faults affect the directory ``data``. ``detours`` maps a port to the one to connect to instead.
        """
        assert not process.alive, f"{process.name} is already running"
        control = self._folder / f"{process.name}.faults"
        machine = Machine(control)
        process.environ.update(
            LD_PRELOAD=str(self._library),
            TQ_FAULTY_CONTROL=str(control),
            TQ_FAULTY_FOLDER=str(data),
            TQ_FAULTY_DETOURS=" ".join(f"{port}:{detour}" for port, detour in detours.items()),
        )
        return machine


def compile_c(source: Path, output: Path, *options: str) -> None:
    argv = [compiler(), "-O1", "-o", str(output), str(source), *options]
    compilation = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert compilation.returncode == 0, compilation.stderr
