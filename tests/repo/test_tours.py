"""The functions that the code tours name run on those paths, in a real client, broker and worker."""

import re
import sys

import pytest

from tests.repo.files import ROOT
from tq.devserver.processes import TQ_COMMAND, Sandbox

PROBE = "tests.repo.probes.calls"
TOURS = ["A plain task", "A durable step"]
FILES_MAX = 15
TIMEOUT_S = 120


def split_sections(text: str) -> dict[str, str]:
    return dict(section.split("\n", 1) for section in text.split("\n## ")[1:])


def read_tour(title: str) -> str:
    return split_sections((ROOT / "docs/internals/tours.md").read_text("utf-8"))[title]


def list_functions(tour: str) -> set[str]:
    """Return ``FILE FUNCTION`` for each function in the first column of the tour's table."""
    functions = set()
    for cell in re.findall(r"^\| (`.+?) \|", tour, re.MULTILINE):
        file, *names = re.findall(r"`(.+?)`", cell)
        assert names, f"the row of {file} names no function"
        functions |= {f"{file} {name}" for name in names}
    assert functions
    return functions


def trace_tours() -> dict[str, str]:
    command = [sys.executable, "-m", PROBE]
    with Sandbox() as sandbox:
        broker = sandbox.broker({"limits": {"disk_free_min_bytes": 0}})
        worker = sandbox.worker(broker, PROBE, path=[ROOT])
        client = sandbox.process("client", command, [ROOT], {"TQ_BROKERS": broker.address})
        broker.environ["PYTHONPATH"] = worker.environ["PYTHONPATH"]
        for process in (broker, worker):
            process.argv[: len(TQ_COMMAND)] = command
        broker.start_ready(TIMEOUT_S)
        worker.start()
        client.start()
        assert client.wait(TIMEOUT_S) == 0, client.tail()
        return split_sections((sandbox.folder / "calls.txt").read_text("utf-8"))


def test_named_functions_run_on_their_tour() -> None:
    calls = trace_tours()
    not_called = {title: list_functions(read_tour(title)) - set(calls[title].splitlines()) for title in TOURS}
    assert not any(not_called.values()), f"update docs/internals/tours.md, because these did not run: {not_called}"


@pytest.mark.parametrize("title", TOURS)
def test_tour_names_few_files(title: str) -> None:
    assert 0 < len(set(re.findall(r"[\w/]+\.py", read_tour(title)))) <= FILES_MAX
