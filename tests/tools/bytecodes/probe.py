"""Runs a module, and counts each function's bytecode instructions and calls of C code in a shared file.

Usage: ``python probe.py FILE MODULE ARGUMENTS...``. Another process can read the counts at any time, without adding to
them. This file does not import tq, so that it can measure any release.
"""

import mmap
import runpy
import signal
import sys

SLOTS = 1 << 15
"""The file has 64-bit integers: all instructions, those until the last send, and two for each function."""
TOTAL, TOTAL_AT_SEND, FIRST_FUNCTION = range(3)
SENDS = frozenset({"socket.send", "socket.sendall"})


def install(path):
    with open(path, "w+b") as file:
        file.truncate(8 * SLOTS)
        counts = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
    names = open(f"{path}.names", "w", buffering=1, encoding="utf-8")  # noqa: SIM115
    slots, codes = {}, []  # Hashing a code object is slow. The list keeps each ID in use.

    def add_slot(code):
        module = sys._getframe(2).f_globals.get("__name__")
        codes.append(code)
        slots[id(code)] = slot = FIRST_FUNCTION + 2 * len(slots)
        names.write(f"{slot} {module} {code.co_qualname}\n")
        return slot

    def on_instruction(code, _offset):
        counts[slots.get(id(code)) or add_slot(code)] += 1
        counts[TOTAL] += 1

    def on_c_return(code, _offset, function, _argument):
        counts[(slots.get(id(code)) or add_slot(code)) + 1] += 1
        if isinstance(function, type(len) | type(str.join)) and function.__qualname__ in SENDS:
            counts[TOTAL_AT_SEND] = counts[TOTAL]

    monitoring, events = sys.monitoring, sys.monitoring.events
    monitoring.use_tool_id(monitoring.PROFILER_ID, "bytecodes")
    monitoring.register_callback(monitoring.PROFILER_ID, events.INSTRUCTION, on_instruction)
    monitoring.register_callback(monitoring.PROFILER_ID, events.C_RETURN, on_c_return)
    return lambda *_: monitoring.set_events(monitoring.PROFILER_ID, events.INSTRUCTION | events.CALL)


if __name__ == "__main__":
    signal.signal(signal.SIGPROF, install(sys.argv[1]))  # Counting the imports would take several seconds.
    del sys.argv[:2], sys.path[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
