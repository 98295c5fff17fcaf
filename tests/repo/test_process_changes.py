"""The reference page lists every function, hook and signal handler that tq replaces in its process."""

import json
import re
import sys
from fnmatch import fnmatchcase

import pytest

from tests.repo.files import ROOT
from tq.devserver.processes import TQ_COMMAND, Sandbox

PAGE = "docs/reference/workers.md"
PROBE = "tests.repo.probes.footprint"
COMMAND = [sys.executable, "-m", PROBE]
ENVIRONMENT = {"PYTHON_THREAD_INHERIT_CONTEXT": "1"}
TIMEOUT_S = 120


def assert_listed(replaced: list[str], *headings: str) -> None:
    """Require each name in the first column of a table under one of the headings."""
    sections = dict(section.split("\n", 1) for section in (ROOT / PAGE).read_text("utf-8").split("\n### ")[1:])
    cells = [cell for heading in headings for cell in re.findall(r"^\| (.+?) \|", sections[heading], re.MULTILINE)]
    patterns = re.findall(r"`(.+?)`", " ".join(cells))
    unlisted = [name for name in replaced if not any(fnmatchcase(name, pattern) for pattern in patterns)]
    assert not unlisted, f"add {unlisted} to {PAGE}, under {headings[-1]!r}"


def test_replacements_in_an_application_are_listed() -> None:
    with Sandbox() as sandbox:
        host = sandbox.process("host", COMMAND, [ROOT], ENVIRONMENT)
        host.start()
        assert host.wait(TIMEOUT_S) == 0, host.tail()
        stages = json.loads((sandbox.folder / "stages.json").read_text("utf-8"))
    assert {"sys.meta_path", "SIGTERM", "loop.run_in_executor"} <= set(stages["embedded"])
    assert_listed(stages["imported"] + stages["stopped"], "At import")
    assert_listed(stages["embedded"], "At import", "In every worker", "In embedded mode")


def test_replacements_in_a_worker_are_listed() -> None:
    with Sandbox() as sandbox:
        broker = sandbox.broker({"limits": {"disk_free_min_bytes": 0}})
        broker.start_ready(TIMEOUT_S)
        # A JSON log needs all the replacements of a text log, and more.
        worker = sandbox.worker(broker, PROBE, "--log-format", "json", path=[ROOT], environ=ENVIRONMENT)
        worker.argv[: len(TQ_COMMAND)] = COMMAND
        worker.start()
        submit = f"import json; from {PROBE} import inspect; print(json.dumps(inspect.submit().result()))"
        client = sandbox.process("client", [sys.executable, "-c", submit], [ROOT], {"TQ_BROKERS": broker.address})
        client.start()
        assert client.wait(TIMEOUT_S) == 0, client.tail() + worker.tail()
        replaced = json.loads(client.last_line())
    assert {"os._exit", "logging.lastResort", "sys.excepthook"} <= set(replaced)
    assert_listed(replaced, "At import", "In every worker", "In `tq worker`")


@pytest.mark.parametrize("name", ["time.sleep", "os._exit"])
def test_unlisted_replacement_is_detected(name: str) -> None:
    with pytest.raises(AssertionError, match=name):
        assert_listed([name], "At import", "In every worker", "In embedded mode")
