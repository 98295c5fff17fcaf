"""Run the commands and examples in README.md against real processes. See ``pages.py``."""

import re
import subprocess
import sys

import pytest

from tests.integration.cluster.pages import Reader, blocks, commands
from tests.integration.cluster.processes import ROOT, Process, Sandbox, eventually
from tq.devserver.processes import TQ_COMMAND

PAGE = ROOT / "README.md"
ACTIVATE = "$ . .venv/bin/activate\n"


def make_cluster(reader: Reader) -> None:
    """Do what `make cluster` does, but on free ports, in the test's directory and without the web UI."""
    description = (ROOT / "cluster" / "three.toml").read_text(encoding="utf-8").replace('"../data"', '"data"')
    settings = '[settings]\nhttp = { listen = "" }\nlimits = { disk_free_min_bytes = 0 }\n'
    reader.save("three.toml", description.replace("[settings]", settings))
    command = [sys.executable, "-m", "cluster.up", "--file", "three.toml"]
    process = Process("cluster", command, reader.sandbox.folder, reader.environ)
    reader.sandbox.processes.append(process)
    reader.background["cluster"] = process
    process.start()
    eventually("a leader is elected", lambda: b"--brokers" in process.log.read_bytes(), process, 60)


@pytest.mark.timeout(300)
def test_readme_examples_work(sandbox: Sandbox, dead_address: str) -> None:
    reader = Reader(sandbox)
    try:
        for language, text in blocks(PAGE):
            if (language, text) == ("sh", "make cluster\n"):
                make_cluster(reader)
            elif text.startswith("$ python tasks.py"):  # The script uses only its own directory.
                reader.console(f"$ export TQ_BROKERS=\n{text}$ export TQ_BROKERS={reader.address}\n")
            elif text.startswith(ACTIVATE):  # A new terminal inherits no address.
                text = text.replace(ACTIVATE, f"$ export TQ_BROKERS={dead_address}\n")
                reader.console(text.replace("cluster.faults", "cluster.faults --file three.toml"))
            elif language == "sh":
                reader.read((language, re.sub(r" +#.*", "", text)))
            else:
                reader.read((language, text))
    finally:
        reader.close()


def test_first_screen_shows_how_to_install_run_and_test() -> None:
    first_screen = "\n".join(PAGE.read_text(encoding="utf-8").splitlines()[:40])
    for command in ("make demo", "make test", "tq dev", "pip install ."):
        assert command in first_screen


def test_readme_contains_the_tested_commands() -> None:
    """This keeps a README without code blocks from passing."""
    prefixes = [
        command.split()[:2] for language, text in blocks(PAGE) if language == "console" for command, _ in commands(text)
    ]
    assert {"python tasks.py", "python use.py", "tq worker", "tq cluster-status", "tq submit"} <= {
        " ".join(prefix) for prefix in prefixes
    }


def test_commands_in_the_readme_exist() -> None:
    mentioned = set(re.findall(r"`tq ([a-z][a-z-]*)", PAGE.read_text(encoding="utf-8")))
    help_text = subprocess.run([*TQ_COMMAND, "--help"], capture_output=True, text=True, check=True, timeout=60).stdout
    assert mentioned
    assert mentioned <= set(re.findall(r"^\W*([a-z-]+)  ", help_text, re.MULTILINE))
