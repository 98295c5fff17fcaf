"""Runs a project under a real host, and uses it as a browser or a notebook's front end would."""

import json
import os
import shlex
import shutil
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import psutil

from tests.integration.cluster.embedded.hosts import probe
from tests.integration.cluster.embedded.queues import WAIT_S, find_brokers, until
from tests.integration.cluster.processes import Process, Sandbox, eventually, find_free_ports
from tests.support.programs import program
from tq import App, Client
from tq.util.queue_directory import SOCKET, WORKERS

BIN = Path(os.environ.get("HOSTS_BIN") or Path(sys.executable).parent)
"""The programs of the hosts' environment. ``make test-hosts`` selects one that contains tq's wheel."""


class Site:
    """A project directory with its queue, and the host process that runs in it."""

    def __init__(self, sandbox: Sandbox, files: Mapping[str, str], command: str) -> None:
        self.folder, self.queue = sandbox.folder, sandbox.folder / "queue"
        self.port = find_free_ports(1)[0]
        self._sandbox = sandbox
        shutil.copy(probe.__file__, self.folder)
        for name, text in files.items():
            (self.folder / name).write_text(text)
        self.host = self.create_process("host", command)

    def create_process(self, name: str, command: str) -> Process:
        executable, *arguments = shlex.split(command.replace("PORT", str(self.port)).replace("VENV", str(BIN.parent)))
        environ = {
            "DATA_DIR": str(self.folder),
            "DJANGO_SETTINGS_MODULE": "settings",
            "HOME": str(self.folder),  # The developer's settings for Streamlit or IPython must not apply.
            "PORT": str(self.port),
        }
        return self._sandbox.process(name, [program(str(BIN / executable)), *arguments], environ=environ)

    def start(self) -> None:
        """Start the host, and wait for it without sending a request."""
        self.host.start()
        self.wait_for("the host listens", self._is_listening)

    def visit(self) -> None:
        """Send a request that submits nothing."""
        self.wait_for("the host responds", lambda: self._request("POST", "/"))

    def submit(self) -> None:
        """Submit the guide's task through the host."""
        assert self._request("POST", "/thumbnails/cat.png") == 200

    def is_healthy(self) -> bool:
        return self._request("GET", "/health") == 200

    def edit(self) -> None:
        """Change the task's result from "old" to "edited"."""
        for file in self.folder.glob("*.py"):
            if '"old"' in (text := file.read_text()):
                file.write_text(text.replace('"old"', '"edited"'))

    def wait_for(self, description: str, condition: Callable[[], object]) -> None:
        eventually(description, condition, self.host, WAIT_S)

    def read_pids(self, name: str) -> list[int]:
        """Return the process of each line that ``probe.record`` has written to a file."""
        file = self.folder / name
        return list(map(int, file.read_text().split())) if file.exists() else []

    @contextmanager
    def connect(self) -> Iterator[Client]:
        with (observer := App()).embedded(self.queue, concurrency=0):
            yield observer.client

    def list_workers(self) -> list[int]:
        """Return the process ID of each worker. This starts no broker, because the host must be able to do that."""
        if not any(self.queue.glob(f"{WORKERS}/*")) or not (self.queue / SOCKET).exists():
            return []
        with self.connect() as client:
            return [worker.info.get("pid", 0) for worker in client.workers()]  # 0 until it has registered.

    def read_results(self) -> list[str]:
        """Return the sorted results of the guide's tasks. A task without a result is represented by its state."""
        with self.connect() as client:
            tasks = [task for task in client.list_all() if not task.type.endswith("tick")]
            return sorted(json.loads(client.get(task.id).result or f'"{task.state}"') for task in tasks)

    def count_crashes(self) -> int:
        with self.connect() as client:
            return sum(client.get(task.id).crashes for task in client.list_all() if not task.type.endswith("tick"))

    def wait_for_results(self) -> list[str]:
        self.wait_for("the tasks finish", lambda: not {"pending", "running", "scheduled"} & set(self.read_results()))
        return self.read_results()

    def wait_until_nothing_is_left(self) -> None:
        """Wait until the host, the broker and every other process that was started in the project have exited."""
        self.host.wait(WAIT_S)
        until(lambda: all(process.info["cwd"] != str(self.folder) for process in psutil.process_iter(["cwd"])))
        until(lambda: not find_brokers(self.queue))

    def _is_listening(self) -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", self.port)) == 0

    def _request(self, method: str, path: str) -> int | None:
        with suppress(ConnectionError), closing(HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)) as connection:
            connection.request(method, path, headers={"Connection": "close"})
            return connection.getresponse().status
        return None


class Notebook(Site):
    """A Jupyter kernel. A visit runs ``notebook.py`` as a cell, unless this kernel has already run that text."""

    def start(self) -> None:
        program(str(BIN / "ipython"))  # It is installed with the kernel.
        self._last_cell = ""
        (self.folder / "kernel.json").unlink(missing_ok=True)
        super().start()

    def visit(self) -> None:
        if (cell := (self.folder / "notebook.py").read_text()) != self._last_cell:
            self._execute(cell)
            self._last_cell = cell

    def submit(self) -> None:
        self._execute('label.submit("Hello")')

    def _is_listening(self) -> bool:
        return (file := self.folder / "kernel.json").exists() and file.read_text().endswith("}")

    def _execute(self, cell: str) -> None:
        from jupyter_client import BlockingKernelClient

        client = BlockingKernelClient(connection_file=str(self.folder / "kernel.json"))
        client.load_connection_file()
        client.start_channels(hb=False)
        try:
            client.wait_for_ready(WAIT_S)
            reply = client.execute_interactive(cell, timeout=WAIT_S, output_hook=self._log_output)["content"]
        finally:
            client.stop_channels()
        assert reply["status"] == "ok", "\n".join(reply["traceback"])

    def _log_output(self, message: dict[str, Any]) -> None:
        if message["msg_type"] == "stream":
            with self.host.log.open("a") as log:
                log.write(message["content"]["text"])


class Dashboard(Site):
    """A Streamlit server. Each visit is a new browser session."""

    def visit(self) -> None:
        with self._open_tab() as tab:
            self._load_page(tab)

    def submit(self) -> None:
        """Press the page's button. Its script then waits for the result, but the visitor does not."""
        count = len(self.read_results())
        with self._open_tab() as tab:
            self._run_script(tab, {"id": self._load_page(tab)["button"].id, "trigger_value": True})
            self.wait_for("the page submits a task", lambda: len(self.read_results()) > count)

    def edit(self) -> None:
        """Edit the task, and press Rerun. Streamlit reloads modules only for a page that was open during the edit."""
        with self._open_tab() as tab:
            self._load_page(tab)
            super().edit()
            while not self._receive(tab).session_event.script_changed_on_disk:
                pass
            self._load_page(tab)

    def _open_tab(self) -> Any:
        from websockets.sync.client import connect

        return connect(f"ws://127.0.0.1:{self.port}/_stcore/stream", proxy=None, open_timeout=WAIT_S)

    def _run_script(self, tab: Any, *widgets: dict[str, Any]) -> None:
        from streamlit.proto.BackMsg_pb2 import BackMsg

        tab.send(BackMsg(rerun_script={"widget_states": {"widgets": widgets}}).SerializeToString())

    def _load_page(self, tab: Any) -> dict[str, Any]:
        """Return the page's elements by type."""
        self._run_script(tab)
        page = {}
        while (message := self._receive(tab)).WhichOneof("type") != "script_finished":
            if kind := message.delta.new_element.WhichOneof("type"):
                page[kind] = getattr(message.delta.new_element, kind)
        assert "exception" not in page, page["exception"]
        return page

    def _receive(self, tab: Any) -> Any:
        from streamlit.proto.ForwardMsg_pb2 import ForwardMsg

        return ForwardMsg.FromString(tab.recv(WAIT_S))
