"""Runs ``delay_proxy.c``, which delays TCP connections precisely. It needs Linux and a C compiler."""

import struct
import time
from collections.abc import Sequence
from pathlib import Path

from tests.support.fault_injection.machine import Delays, compile_c
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import READY_SECONDS_MAX, ProcessFailed, Sandbox, pause_while_alive

SOURCE = Path(__file__).with_suffix(".c")

_COUNTERS = struct.Struct("=qq")  # as in delay_proxy.c: chunks, held_ns


class DelayProxy:
    """A running proxy in front of several loopback ports. It stops with its sandbox.

    Attributes:
        ports: The proxy's port for each target port.
    """

    def __init__(self, sandbox: Sandbox, target_ports: Sequence[int], one_way_us: int) -> None:
        self.ports = dict(zip(target_ports, find_free_ports(len(target_ports)), strict=True))
        program = sandbox.folder / "delay_proxy"
        compile_c(SOURCE, program, "-pthread")
        self._counters = program.with_suffix(".counters")
        self._counters.write_bytes(bytes(_COUNTERS.size))
        routes = [f"{port}:{target}" for target, port in self.ports.items()]
        process = sandbox.process("delay_proxy", [str(program), str(self._counters), str(one_way_us), *routes])
        process.start()
        deadline = time.monotonic() + READY_SECONDS_MAX
        while process.last_line() != "ready":
            if not process.alive or time.monotonic() > deadline:
                raise ProcessFailed(f"the delay proxy did not start\n{process.tail()}")
            pause_while_alive(process)

    @property
    def forwarded(self) -> Delays:
        """The chunks that were forwarded in either direction. A chunk is the data from one read."""
        return Delays(*_COUNTERS.unpack(self._counters.read_bytes()))
