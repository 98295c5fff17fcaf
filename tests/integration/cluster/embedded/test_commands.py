"""The CLI on an embedded queue, and the commands that tq suggests for one."""

import logging
import re
import shlex
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.integration.cluster.embedded.queues import WAIT_S, find_brokers, until
from tests.integration.cluster.processes import tq, tq_within
from tq import App, NotFound, Retry
from tq.util.queue_directory import QueueDirectory

RETENTION = {"TQ_RETENTION__FINISHED_KEEP_MS": "2592000000"}

app = App()


@app.task(name="divide", retry=Retry(max_attempts=1))
def divide(divisor: int) -> float:
    return 1 / divisor


def run(*arguments: str, **environ: str) -> str:
    result = tq(*arguments, **environ)
    assert result.returncode == 0, result.stderr
    return result.stdout + result.stderr


def find_suggestions(text: str) -> list[list[str]]:
    found = [shlex.split(command)[1:] for command in re.findall(r"`(tq [^`]+)`", text)]
    assert found, text
    return found


def test_suggested_commands_reach_the_queue(tmp_path, caplog):
    directory = tmp_path / f"my queue-{'a' * 32}"  # The CLI reformats such digits in IDs.
    option = ["--brokers", f"embedded:{directory}"]
    caplog.set_level(logging.INFO, "tq.worker")
    with app.embedded(directory):
        dead = divide.submit(0).id
        app.client.wait(dead, WAIT_S)
        until(lambda: "tq explain" in caplog.text)
        with pytest.raises(NotFound) as error:
            app.client.drain_worker("absent")
        commands = [
            ["explain", dead],
            ["explain", dead, "--output=json"],
            ["workers", "drain", "absent"],
            ["queues", "pause", "default"],
            ["jobs"],
        ]
        results = [tq_within(*command, *option) for command in commands]
        texts = [caplog.text, str(error.value), *(result.stdout + result.stderr for result in results)]
        unserved = app.client.submit("unknown", queue="other").id
        texts.append(tq_within("doctor", *option).stdout + tq_within("explain", unserved, *option).stdout)
        for text in texts:
            assert all(suggestion[-2:] == option for suggestion in find_suggestions(text)), text
        for text in (texts[0], texts[1], texts[5]):
            assert tq_within(*find_suggestions(text)[0]).returncode == 0
        assert divide.submit(2).result(timeout=WAIT_S) == 0.5  # The suggestion has resumed the queue.


def test_commands_show_a_task_that_is_parked_forever(tmp_path):
    with app.embedded(tmp_path, concurrency=0):
        id = divide.options(not_before=datetime.max.replace(tzinfo=UTC)).submit(1).id
        for command in (["status", "-v", id], ["explain", "-v", id], ["list"], ["queues"], ["queue-depth"]):
            assert tq_within(*command, brokers=f"embedded:{tmp_path}").returncode == 0


def add_hidden_files(directory: Path) -> None:
    """Imitate a copy that macOS has made to a drive without extended attributes."""
    for path in list(directory.rglob("[!.]*")):
        path.with_name(f"._{path.name}").write_bytes(b"metadata" * 20)


def test_stopped_queue_is_compacted_and_restored_with_its_settings(tmp_path, monkeypatch):
    directory, backup = tmp_path / "queue", str(tmp_path / "tq.backup")
    address = f"embedded:{directory}"
    with monkeypatch.context() as patch:
        patch.setenv(*next(iter(RETENTION.items())))
        with app.embedded(directory, concurrency=0):
            id = divide.submit(2).id
            assert tq_within("backup", backup, brokers=address).returncode == 0
            assert tq_within("compact", "--brokers", address).returncode == 2

    add_hidden_files(directory)
    run("compact", brokers=address)
    run("compact", TQ_NODE__DATA_DIR=str(directory))
    run("restore", str(directory), "--brokers", address, TQ_NODE__ID="ignored")
    assert QueueDirectory(str(directory)).read_record().settings == RETENTION
    add_hidden_files(directory)
    with app.embedded(directory):
        assert divide.handle(id).result(timeout=WAIT_S) == 0.5

    for name, environ in {"with": RETENTION, "without": {}}.items():
        report = run("restore", backup, "--brokers", f"embedded:{tmp_path / name}", **environ)
        assert "TQ_RETENTION__" in report
        assert QueueDirectory(str(tmp_path / name)).read_record().settings == environ


@pytest.mark.parametrize("command", [["compact"], ["restore", "tq.backup"]])
@pytest.mark.parametrize(
    "options",
    [[], ["--brokers=127.0.0.1:1"], ["--brokers=embedded:queue"], ["--brokers=embedded:/queue", "--config=n1.toml"]],
)
def test_offline_commands_need_exactly_one_directory(command, options):
    result = tq_within(*command, *options, brokers="127.0.0.1:1")
    assert (result.returncode, "--brokers" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    ("command", "delay_s"),
    [
        ("submit --type=divide", 2.5),
        pytest.param("backup tq.backup", 6, marks=pytest.mark.release),
        pytest.param("worker tq.samples --burst", 11, marks=pytest.mark.release),
    ],
)
def test_command_outwaits_its_own_timeouts_for_a_starting_broker(tmp_path, command, delay_s):
    with app.embedded(tmp_path / "queue", concurrency=0):
        pass
    (tmp_path / "sitecustomize.py").write_text(
        f"import sys, time\nif 'tq.broker.embedded' in sys.orig_argv: time.sleep({delay_s})"
    )
    result = tq(*command.split(), brokers=f"embedded:{tmp_path}/queue", cwd=tmp_path, PYTHONPATH=str(tmp_path))
    assert result.returncode == 0, result.stderr
    until(lambda: not find_brokers(tmp_path / "queue"))
