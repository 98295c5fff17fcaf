"""Runs the workflows of the module that the argument names, and prints the tasks per second of each."""

import importlib
import sys
import time
from collections.abc import Callable

from tests.tools.peers.workflows import CHAIN_COUNT, CHAIN_LENGTH, GROUP_SIZE

WARM_UP_SIZE = 4


def measure_rate(run: Callable[[int], int], size: int, task_count: int) -> float:
    run(WARM_UP_SIZE)
    started = time.perf_counter()
    result = run(size)
    seconds = time.perf_counter() - started
    assert result == task_count, f"{run.__name__} returned {result} instead of {task_count}"
    return task_count / seconds


if __name__ == "__main__":
    system = importlib.import_module(sys.argv[1])
    print(measure_rate(system.run_group, GROUP_SIZE, GROUP_SIZE))
    print(measure_rate(system.run_chains, CHAIN_COUNT, CHAIN_COUNT * CHAIN_LENGTH))
