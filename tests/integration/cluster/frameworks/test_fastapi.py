"""A FastAPI server with a real worker and broker."""

from pathlib import Path

from fastapi import FastAPI
from fastapi.testclient import TestClient

from tests.integration.cluster.processes import Broker, Sandbox
from tq import App, NotFound
from tq.contrib.fastapi import add_error_handlers, lifespan

TASKS = """
from tq import App

app = App()


@app.task(name="add")
def add(x: int, y: int = 1) -> int:
    return x + y
"""


def make_server(app: App) -> FastAPI:
    api = FastAPI(lifespan=lifespan(app))
    add_error_handlers(api)

    @app.task(name="add")
    def add(x: int, y: int = 1) -> int:
        raise AssertionError("this task must run in the worker")

    @api.post("/sums", status_code=202)
    async def submit(x: int) -> dict[str, str]:
        return {"task": (await add.asubmit(x)).id}

    @api.get("/sums/{id}")
    async def result(id: str) -> int:
        return await add.handle(id).aresult(timeout=30)

    @api.post("/blocking")  # FastAPI runs this in its thread pool, so it uses the blocking client.
    def blocking(x: int) -> int:
        return add.submit(x).result(timeout=30)

    return api


def test_server_submits_waits_and_maps_errors_to_responses(sandbox: Sandbox, shared_broker: Broker) -> None:
    (sandbox.folder / "sums.py").write_text(TASKS)
    sandbox.worker(shared_broker, "sums", path=[Path(sandbox.folder)]).start()
    app = App(shared_broker.address)
    with TestClient(make_server(app)) as client:
        task = client.post("/sums", params={"x": 4}).json()["task"]
        assert client.get(f"/sums/{task}").json() == 5
        assert client.post("/blocking", params={"x": 5}).json() == 6
        response = client.get("/sums/0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")
        assert (response.status_code, response.json()["code"]) == (404, NotFound.code)
        assert client.get("/sums/nonsense").status_code == 422
    app.close()
