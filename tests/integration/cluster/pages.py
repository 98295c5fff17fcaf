"""A runner for documentation pages, which executes their code blocks in order against real processes.

A block's language determines how it is handled:

- ``console`` has commands after ``$``, each followed by its expected output. See ``matches`` for wildcards.
- ``python`` is run, or is saved if it starts with a comment that contains a file name.
- ``toml`` is saved in the same way.
- ``sh`` has setup commands for the reader's machine, which are not run.

Long-running commands (``tq broker``, ``tq worker``, ``tq dev``) run in the background until a comment such as ``<!--
Ctrl-C: dev -->`` stops them. The documented ports are replaced with free ports. No example may cause an
unexpected warning (``example_warnings.py``).
"""

import os
import re
import shlex
import sys
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.integration.cluster.processes import ROOT, Process, Sandbox, eventually, find_free_ports
from tests.support import fork_server
from tests.support.example_warnings import IN_MEMORY, check_log, check_script
from tq import BrokerUnavailable, Client
from tq.devserver.processes import TQ_COMMAND

COMMAND_SECONDS_MAX = 120
SETUP = re.compile(r"(?:make [a-z]+|python3 -m venv .*|\. \.venv/bin/activate|pip install .*)(?:\n|$)(?:.*\n)*")
ONE_SHOT_OPTIONS = {"--help", "--kill", "--start", "--create", "--status"}
"""The options with which a long-running command exits immediately."""
FILE_NAME = re.compile(r"# ([\w/]+\.\w+)\n")
PORTS = ("7379", "7380", "9091", "7389", "7390", "9092", "7399", "7400", "9093")

Block = tuple[str, str]
"""A block's language and text."""


def blocks(page: Path) -> list[Block]:
    """Return a page's code blocks. Each ``Ctrl-C`` comment counts as a block."""
    text = page.read_text(encoding="utf-8")
    block_matches = re.finditer(r"^```(\w+)\n(.*?)^```$|^<!-- (Ctrl-C): (\w+) -->$", text, re.MULTILINE | re.DOTALL)
    return [(match[1] or match[3], match[2] or match[4]) for match in block_matches]


def commands(block: str) -> list[tuple[str, list[str]]]:
    """Return each command of a console block with its expected output lines."""
    parsed: list[tuple[str, list[str]]] = []
    for line in block.splitlines():
        if line.startswith("$ "):
            parsed.append((line[2:], []))
        else:
            parsed[-1][1].append(line)
    return parsed


def matches(printed: list[str], expected: list[str]) -> bool:
    """Return whether the printed lines match the expected lines.

    ``...`` on its own line matches any number of lines. Within a line, it matches any characters. The year of a date is
    ignored.
    """
    pattern = ""
    for line in expected:
        parts = [re.escape(part) for part in line.replace("2026-", "...-").split("...")]
        pattern += r"(?:.*\n)*" if line == "..." else ".*".join(parts) + r"\n"
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in printed)) is not None


class Reader:
    """A runner for blocks that share one directory. ``close`` stops the processes that it started."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.ports = dict(zip(PORTS, map(str, find_free_ports(len(PORTS))), strict=True))
        self.clients = [f"127.0.0.1:{self.ports[port]}" for port in ("7379", "7389", "7399")]
        self.address = self.clients[0]
        paths = os.pathsep.join([str(sandbox.folder), str(ROOT)])
        self.environ = {"TQ_BROKERS": self.address, "NO_COLOR": "1", "PYTHONPATH": paths, "COLUMNS": "120"}
        self.background: dict[str, Process] = {}

    def local(self, text: str) -> str:
        """Replace the documented ports in ``text`` with free ports."""
        for documented, free in self.ports.items():
            text = text.replace(f"127.0.0.1:{documented}", f"127.0.0.1:{free}")
        return text

    def read(self, block: Block) -> None:
        language, text = block
        match language:
            case "toml":
                tomllib.loads(text)
                name = FILE_NAME.match(text)
                self.save(name[1] if name else "n1.toml", text)
            case "console":
                self.console(text)
            case "python":
                name = FILE_NAME.match(text)
                if name:
                    self.save(name[1], text)
                else:
                    self.run([sys.executable, "-W", "error", "-c", self.local(text)], [])
            case "Ctrl-C":
                self.stop(text)
            case "sh":
                assert SETUP.fullmatch(text), text
            case _:
                raise AssertionError(f"cannot test a block in the language {language}")

    def save(self, name: str, text: str) -> None:
        path = self.sandbox.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(self.local(text))

    def console(self, text: str) -> None:
        for command, expected in commands(text):
            program, *arguments = shlex.split(self.local(command), comments=True)
            match program, *arguments:
                case "tq", ("broker" | "worker" | "dev" | "outbox") as kind, *_ if not ONE_SHOT_OPTIONS & {*arguments}:
                    self.start(kind, arguments)
                case "python", "manage.py", "tq_worker", *_:
                    self.start("worker", arguments, [sys.executable])
                case "celery", "-A", _, "worker", *_:
                    self.start("celery", arguments, [sys.executable, "-m", "celery"])
                case "tq", *_:
                    self.run([*TQ_COMMAND, *arguments], expected)
                case "export", assignment:
                    name, _, value = assignment.partition("=")
                    self.environ[name] = value
                case (("python" | "pytest" | "mypy" | "pyright"), *_):
                    module = [] if program == "python" else ["-m", program]
                    self.run([sys.executable, *module, *arguments], expected)
                case _:
                    raise AssertionError(f"cannot test this command: {command}")

    def start(self, kind: str, arguments: list[str], program: Sequence[str] = TQ_COMMAND) -> None:
        name = kind if kind not in self.background else f"{kind}-{len(self.background)}"
        if kind == "dev":
            clients = self.clients if "--nodes" in arguments else self.clients[:1]
            web = ",".join(f"127.0.0.1:{port}" for port in find_free_ports(len(clients)))
            arguments = [*arguments, "--listen", ",".join(clients), "--http", web]
        environ = (
            {**self.environ, "TQ_NODE__METRICS_LISTEN": f"127.0.0.1:{self.ports['9091']}"}
            if kind == "dev"
            else self.environ
        )
        log_name = f"{name}-{len(self.sandbox.processes)}"  # A stopped process of the same name keeps its log.
        process = Process(log_name, [*program, *arguments], self.sandbox.folder, environ)
        self.sandbox.processes.append(process)
        self.background[name] = process
        process.start()
        if kind == "broker":
            eventually("the broker is serving", self.is_serving, process)
        else:
            marker = {"outbox": b"outbox relay started", "celery": b" ready."}.get(kind, b"session opened")
            eventually("the process has started", lambda: marker in process.log.read_bytes(), process, 60)

    def stop(self, name: str) -> None:
        """Stop a background process gracefully, and check its exit code and its log."""
        process = self.background.pop(name)
        assert process.stop() == 0, process.tail()
        check_log(process.log.read_text())

    def is_serving(self) -> bool:
        with Client(self.address, timeout=1, unreachable_timeout=0.2) as client:
            try:
                return bool(client.cluster_status()["nodes"][0]["serving"])
            except BrokerUnavailable:
                return False

    def run(self, argv: list[str], expected: list[str]) -> None:
        environ: Mapping[str, str] = {**os.environ, **self.environ}
        completed = fork_server.run(argv, cwd=self.sandbox.folder, env=environ, timeout=COMMAND_SECONDS_MAX)
        report = f"{argv[-6:]}\n{completed.stdout}\n{completed.stderr}"
        assert completed.returncode == 0, report + "".join(
            f"\n{process.tail()}" for process in self.background.values()
        )
        check_log(completed.stdout)
        # Commands such as `tq` and `manage.py test` also write their progress to standard error.
        is_script = argv[1] == "-W" or (argv[1].endswith(".py") and argv[1] != "manage.py")
        (check_script if is_script else check_log)(completed.stderr)
        lines = completed.stdout.splitlines()
        lines += [line for line in completed.stderr.splitlines() if IN_MEMORY not in line]
        assert not expected or matches(lines, expected), f"{report}\nExpected output:\n" + "\n".join(expected)

    def close(self) -> None:
        """Stop the remaining background processes, and check their exit codes."""
        for name in reversed(list(self.background)):
            self.stop(name)


def follow(sandbox: Sandbox, page: Path) -> None:
    """Run a whole page. Raise ``AssertionError`` if a block does not behave as documented."""
    reader = Reader(sandbox)
    for block in blocks(page):
        reader.read(block)
    reader.close()
