"""A suspended Pydantic AI agent resumes under another version of tq without repeating a call."""

import shutil
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.suspended import WAIT_S
from tq import App, Client
from tq.bench.processes import Sandbox

pytestmark = pytest.mark.skipif(not find_spec("pydantic_ai"), reason="Pydantic AI is not installed")

EFFECTS = "model0 look picture flaky model1 pay model2 reserve model3 notify audit"


@pytest.mark.parametrize("old", [released.THIRD], ids=lambda release: release.commit, indirect=True)
@pytest.mark.parametrize("is_upgrade", [True, False], ids=["upgrade", "rollback"])
def test_suspended_agents_resume(sandbox: Sandbox, old: Old, is_upgrade: bool) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    shutil.copy(Path(__file__).with_name("durable_agent.py"), sandbox.folder)
    paths = [[old.code, sandbox.folder], [sandbox.folder]]
    first_path, second_path = paths if is_upgrade else paths[::-1]
    app = App(brokers=broker.address)
    with Client(broker.address) as client:
        worker = sandbox.worker(broker.address, "durable_agent", path=first_path)
        worker.start()

        @app.task(name="answer")
        def answer(is_streamed: bool) -> str:
            raise NotImplementedError

        handles = [answer.submit(is_streamed) for is_streamed in (False, True)]

        def are_suspended() -> bool:
            return len(client.list(state="waiting").tasks) == 2 * len(handles)  # Each task and its promise.

        eventually("the agents are suspended", are_suspended, worker, WAIT_S)
        assert worker.stop() == 0, worker.tail()

        sandbox.worker(broker.address, "durable_agent", path=second_path).start()
        for promise in client.list(type="approved").tasks:
            app.handle(promise.id).complete(True)
        assert [handle.result(timeout=WAIT_S) for handle in handles] == ["done", "done"]
    app.close()
    assert Counter((sandbox.folder / "ledger.txt").read_text().split()) == dict.fromkeys(EFFECTS.split(), len(handles))
