"""Deploys that enable the documented encrypting codec."""

from itertools import permutations

import pytest

from tests.integration.cluster.pages import blocks
from tests.integration.cluster.processes import ROOT
from tq import App, JsonCodec
from tq.testing import memory_broker


def make_codec(stage):
    """Return the codec before the documented deploys (0), between them (1) or after them (2)."""
    namespace = {}
    exec(blocks(ROOT / "docs/operations/encryption.md")[0][1], namespace)
    return namespace["Encrypted"]({1: bytes(32)}, encrypts=stage == 2) if stage else JsonCodec()


def release(stage):
    app = App(codec=make_codec(stage))

    @app.task(name="text")
    def text(value: str) -> str:
        return value.upper()

    @app.task(name="raw")
    def raw(value: bytes) -> bytes:
        return value.upper()

    @app.batch_task(name="batch", size=2, wait=0.1)
    def batch(values: list[str]) -> list[str]:
        return [value.upper() for value in values]

    return app, lambda: [text.submit("a"), raw.submit(b"a"), batch.submit("a")]


@pytest.mark.parametrize(("client", "worker"), [*permutations([0, 1]), *permutations([1, 2])])
def test_neighbouring_stages_read_each_others_values(client, worker):
    app, submit = release(client)
    with memory_broker() as broker:
        broker.use(app)
        broker.worker(release(worker)[0])
        assert [handle.result(timeout=5) for handle in submit()] == ["A", b"A", "A"]


def test_old_worker_leaves_encrypted_tasks_to_a_new_one():
    app, submit = release(2)
    with memory_broker() as broker:
        broker.use(app)
        old = broker.worker(release(0)[0])
        handles = submit()
        broker.advance(120)
        old.stop()
        broker.worker(app)
        assert [handle.result() for handle in handles] == ["A", b"A", "A"]


def test_old_worker_leaves_an_encrypted_input_to_a_new_one():
    (old, _), (new, _) = release(0), release(2)
    text = old.tasks["text"]
    with memory_broker() as broker:
        broker.use(old)
        broker.worker(new, queues=["first"])
        worker = broker.worker(old)
        handle = text.options(queue="first").task("a").then(text).submit()
        broker.advance(120)
        worker.stop()
        broker.run(new)
        assert new.tasks["text"].handle(handle.id).result() == "A"
