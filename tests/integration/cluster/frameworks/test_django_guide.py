"""Follow the Django guide in a new environment, and then take its shop through a failover, a deploy and an outage."""

import json
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.integration.cluster.pages import FILE_NAME, blocks, commands, matches
from tests.integration.cluster.processes import ROOT, Process, Sandbox, eventually, find_free_ports
from tests.support.example_warnings import check_log
from tests.support.postgresql import postgresql
from tests.support.programs import program
from tq import Client
from tq.devserver.processes import start_all

WAIT_S = 120


class Terminal:
    """A shell with a new virtual environment, next to a clone of tq."""

    def __init__(self, sandbox: Sandbox, database_host: str) -> None:
        self.sandbox, self.directory = sandbox, sandbox.folder / "mysite"
        self.directory.mkdir()
        (sandbox.folder / "tq").symlink_to(ROOT)
        subprocess.run([sys.executable, "-m", "venv", sandbox.folder / "env"], check=True)
        self.broker, self.ui, self.site, metrics = (f"127.0.0.1:{port}" for port in find_free_ports(4))
        self.environ = {
            "PATH": f"{sandbox.folder}/env/bin:{os.environ['PATH']}",
            "PYTHONPATH": "",
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTEST_ADDOPTS": "",
            "PYTEST_VERSION": "",
            "PIP_COMPILE": "0",
            "XDG_RUNTIME_DIR": str(sandbox.folder),  # For gunicorn's control socket.
            "TQ_BROKERS": self.broker,
            "TQ_NODE__METRICS_LISTEN": metrics,
            "PGHOST": database_host,
            "PGUSER": "tq",
            "PGDATABASE": "postgres",
        }
        self.running: dict[str, Process] = {}

    def follow(self, language: str, text: str) -> None:
        if language == "console":
            for command, expected in commands(text.replace("127.0.0.1:8000", self.site)):
                self.enter(command, expected)
        elif language == "Ctrl-C":
            assert self.running.pop(text).stop() == 0
        elif name := FILE_NAME.match(text):
            with (self.directory / name[1]).open("a") as file:
                file.write(text)
        elif language != "sql":  # The shop has no tenants whose outbox tables need that repair.
            assert text in (ROOT / "docs/examples/django_shop/store/views.py").read_text()

    def enter(self, command: str, expected: list[str]) -> None:
        match command.split():
            case "cd", directory:
                self.directory = (self.directory / directory).resolve()
            case "tq", "dev", *_:
                self.start("dev", f"{command} --listen {self.broker} --http {self.ui}", "session opened")
            case "gunicorn", *_:
                self.start("web", command, "Listening at")
            case _:
                done = subprocess.run(
                    command,
                    shell=True,
                    cwd=self.directory,
                    env=os.environ | self.environ,
                    capture_output=True,
                    text=True,
                )
                assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
                check_log(done.stdout + done.stderr)
                assert not expected or matches(done.stdout.splitlines(), expected), done.stdout

    def start(self, name: str, command: str, marker: str) -> Process:
        log_name = f"{name}-{len(self.sandbox.processes)}"
        process = self.running[name] = Process(log_name, ["sh", "-c", f"exec {command}"], self.directory, self.environ)
        self.sandbox.processes.append(process)
        process.start()
        eventually(f"{name} has started", lambda: marker in process.log.read_text(), process, WAIT_S)
        return process

    def request(self, path: str, data: bytes | None = None) -> Any:
        with build_opener(ProxyHandler({})).open(f"http://{self.site}{path}", data, WAIT_S) as response:
            return json.load(response)

    def edit(self, name: str, old: str, new: str) -> None:
        path = self.directory / name
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def count_receipts(self) -> Counter[int]:
        logs = "".join(process.log.read_text() for process in self.sandbox.processes)
        return Counter(map(int, re.findall(r"Subject: Receipt for order (\d+)", logs)))


@pytest.fixture
def terminal(sandbox: Sandbox) -> Iterator[Terminal]:
    program("curl")
    with postgresql() as server:
        yield Terminal(sandbox, server.folder)


@pytest.mark.timeout(900)
def test_guide_works_and_its_shop_sends_each_receipt_once(terminal: Terminal) -> None:
    for block in blocks(ROOT / "docs/integrations/django.md"):
        terminal.follow(*block)
    eventually("the receipt is sent", lambda: 1 in terminal.count_receipts(), terminal.running["dev"], WAIT_S)
    terminal.running["web"].stop()
    terminal.running["dev"].stop()
    for process in terminal.sandbox.processes:
        check_log(process.log.read_text())
    check_shop_in_production(terminal)


def check_shop_in_production(terminal: Terminal) -> None:
    def pay(orders: list[int]) -> None:
        for order in orders:
            assert terminal.request(f"/orders/{order}/payment", b"") == {"status": "paid"}

    def use_role(role: str) -> None:
        """Give the following commands a restricted API key."""
        with Client(brokers, timeout=WAIT_S) as admin:
            name = f"{role}-{len(terminal.sandbox.processes)}"
            terminal.environ["TQ_API_KEY"] = admin.create_key(name, role, queues=["default"]).key

    nodes = terminal.sandbox.brokers(3)
    terminal.environ["TQ_BROKERS"] = brokers = ",".join(node.address for node in nodes)
    gunicorn = f"gunicorn wsgi --bind {terminal.site}"

    # No broker is running yet, so the first orders and payments wait in the outbox.
    terminal.enter(gunicorn, [])
    orders = [terminal.request("/orders", b"email=ada@example.org")["order"] for _ in range(12)]
    pay(orders[:3])
    start_all(nodes, WAIT_S)
    use_role("worker")
    old = terminal.start("worker", "python manage.py tq_worker", "session opened")
    eventually("the outbox is delivered", lambda: orders[2] in terminal.count_receipts(), old, WAIT_S)

    pay(orders[3:6])
    max(nodes, key=lambda node: node.is_leader()).kill()
    pay(orders[6:9])

    # The web server gets the new code first.
    terminal.edit("store/tasks.py", "def send_receipt(order)", "def send_receipt(order, language='en')")
    terminal.edit("store/views.py", "send_receipt.enqueue(order)", "send_receipt.enqueue(order, language='de')")
    use_role("viewer")
    terminal.enter("tq replay manage.py", [])
    terminal.running["web"].stop()
    use_role("app")
    terminal.enter(gunicorn, [])
    pay(orders[9:])
    eventually("the old worker has received a new call", lambda: "'language'" in old.log.read_text(), old, WAIT_S)
    use_role("worker")
    new = terminal.start("worker", "tq worker manage.py", "session opened")
    assert old.stop() == 0

    with Client(brokers) as client:

        def is_done() -> bool:
            """Return whether each order's three tasks have completed."""
            types = [task.type for task in client.list_all(state="completed")]
            return len(types) - types.count("payment") - types.count(nightly.name) >= 3 * len(orders)

        (nightly,) = client.crons()
        eventually("all tasks have completed", is_done, new, WAIT_S)
    assert terminal.count_receipts() == dict.fromkeys([1, *orders], 1)
    assert {terminal.request(f"/orders/{order}")["status"] for order in orders} == {"shipped"}
