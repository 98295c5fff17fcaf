"""The web UI and the worker's log show the error of a step that is waiting for its next try."""

import urllib.request

from tests.integration.cluster.processes import Sandbox, eventually
from tq import Client
from tq.devserver.ports import find_free_ports

TASKS = """
from tq import App, Retry, step

app = App()

@step(retry=Retry(max_attempts=9, backoff_base=3600, cap=3600))
def order_laptop() -> None:
    raise ConnectionError("<vendor> is down")

@app.durable_task(name="onboard")
def onboard() -> None:
    order_laptop()
"""


def test_pages_and_log_show_the_error(sandbox: Sandbox) -> None:
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    broker = sandbox.broker({"http": {"listen": address}})
    broker.start_ready()
    (sandbox.folder / "tasks.py").write_text(TASKS)
    worker = sandbox.worker(broker, "tasks", path=[sandbox.folder])
    worker.start()
    with Client(broker.address) as client:
        id = client.submit("onboard", b"{}", content_type="application/json").id
        eventually("the task is suspended", lambda: client.get(id).state == "waiting", worker, 90)
    assert "<vendor> is down" in worker.log.read_text()
    for path in ("/durable", f"/tasks/{id}"):
        with urllib.request.urlopen(f"http://{address}{path}", timeout=60) as response:
            page = response.read().decode()
        assert "&lt;vendor&gt; is down" in page
        assert "Sleeping until" not in page
