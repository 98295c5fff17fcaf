"""Prints what one task costs each process, in counts that do not depend on the machine, beside the previous release.

Work that has only moved shows in the other columns: after the response, into timers, or into C.
"""

import argparse
import tempfile
from collections import Counter
from contextlib import closing
from itertools import islice
from pathlib import Path
from statistics import mean, median

from tests.integration.upgrade.released import PREVIOUS, ROOT, install
from tests.tools.bytecodes.measure import OPERATIONS, take_samples

COLUMNS = ("Instructions", "After the last send", "Mean with timers", "Calls of C code", "CPU time (µs)")


def measure(source, nodes, count, *, counting=True):
    """Return lists of samples by operation and process."""
    results = {operation: {} for operation in OPERATIONS}
    with closing(take_samples(source, nodes, counting=counting)) as rounds:
        for samples in islice(rounds, count):
            for (operation, name), sample in samples.items():
                results[operation].setdefault(name, []).append(sample)
    return results


def cheapest(samples):
    return min(samples, key=lambda sample: sample.instructions.total())


def summarize(counted, timed):
    least = cheapest(counted)
    with_timers = mean(sample.instructions.total() for sample in counted)
    cpu_us = [median(sample.cpu_ns for sample in timed) / 1000] if timed else []
    return least.instructions.total(), least.after_send, with_timers, least.c_calls.total(), *cpu_us


def count_by_layer(sample):
    layers = Counter()
    for (module, _function), count in sample.instructions.items():
        parts = module.split(".")
        layers[".".join(parts[: 3 if module.startswith("tq.broker") else 2 if parts[0] == "tq" else 1])] += count
    return layers


def print_table(headings, rows):
    """Print rows that have a name, and the figures of each release."""
    print("", f"| {' | '.join(headings)} |", "|---" * len(headings) + "|", sep="\n")
    for name, releases in rows:
        cells = (" instead of ".join(f"{figure:,.0f}" for figure in cell) for cell in zip(*releases, strict=True))
        print(f"| {' | '.join([name, *cells])} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--previous", action="store_true", help="also measure the previous release")
    parser.add_argument("--cpu", action="store_true", help="also measure the CPU time, in a run without counting")
    parser.add_argument("--layers", action="store_true", help="list the instructions of each package")
    parser.add_argument("--functions", metavar="PROCESS", help="list the functions of Client, Leader or Worker")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        sources = [ROOT, *([install(Path(folder), PREVIOUS.commit)] if arguments.previous else [])]
        counted = [measure(source, arguments.nodes, 50) for source in sources]
        timed = [measure(source, arguments.nodes, 300, counting=False) if arguments.cpu else {} for source in sources]
    for operation, title in OPERATIONS.items():
        releases = [(counts[operation], times.get(operation, {})) for counts, times in zip(counted, timed, strict=True)]
        names = [name for name, samples in releases[0][0].items() if cheapest(samples).instructions]
        rows = [(name, [summarize(counts[name], times.get(name)) for counts, times in releases]) for name in names]
        print_table([title, *COLUMNS[: None if arguments.cpu else -1]], rows)
        for name in names:
            samples = [cheapest(counts[name]) for counts, _times in releases]
            if arguments.layers:
                layers = list(map(count_by_layer, samples))
                rows = [
                    (layer, [[each[layer]] for each in layers]) for layer, _ in sum(layers, Counter()).most_common()
                ]
                print_table([f"{name}'s layer", COLUMNS[0]], rows)
            if name == arguments.functions:
                functions = sorted(samples[0].instructions.items())
                rows = [(" ".join(key), [[count, samples[0].c_calls[key]]]) for key, count in functions]
                print_table([f"{name}'s function", COLUMNS[0], COLUMNS[3]], rows)


if __name__ == "__main__":
    main()
