"""The example of the guide to limits, with a large document on a real cluster."""

import itertools
import json
import os
import runpy
import sqlite3
from contextlib import closing

from tests.integration.cluster.processes import ROOT, TQ_COMMAND, Sandbox, eventually, start_all
from tq import Client

EXAMPLE = ROOT / "docs" / "examples" / "documents"
RETRY_AFTER = [[("Retry-After", "1")], [], [("Retry-After", "Sun, 06 Nov 1994 08:49:37 GMT")]]


def test_document_is_indexed_despite_429_responses_and_a_killed_leader(serve):
    mock = runpy.run_path(str(EXAMPLE / "documents" / "provider.py"))
    provider, numbers, headers = mock["Provider"](), itertools.count(), itertools.cycle(RETRY_AFTER)
    provider.tokens_max = 10**8
    chunks = [f"Paragraph {number}. ".ljust(1_000, "x") for number in range(1_500)]
    with Sandbox("tq-documents-") as sandbox:
        nodes = sandbox.brokers(3, {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}})
        start_all(nodes)
        killed = []

        def respond(environ, start_response):
            number = next(numbers)
            if number >= 10 and not killed:
                killed.extend(node for node in nodes if node.is_leader())
                for node in killed:
                    node.kill()
            if number % 7:
                return provider(environ, start_response)
            environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
            start_response("429 Too Many Requests", list(next(headers)))
            return [b"{}"]

        serve(respond)
        brokers = ",".join(node.address for node in nodes)
        environ = {name: os.environ[name] for name in ("OPENAI_BASE_URL", "OPENAI_API_KEY")} | {"TQ_BROKERS": brokers}
        worker = sandbox.process("worker", [*TQ_COMMAND, "worker", "documents.tasks"], [ROOT, EXAMPLE], environ)
        worker.start()
        with Client(brokers) as client:
            eventually("the limits are declared", lambda: bool(client.limits()), worker, 60)
            client.set_limit("llm.tokens", rate="19000000/m")  # The declared rate would take almost three minutes.
            payload = json.dumps({"tenant": "acme", "text": "\n\n".join(chunks), "is_paid": True}).encode()
            id = client.submit("documents.tasks.index", payload, content_type="application/json").id
            task = client.wait(id, timeout=240)
        assert (task.state, task.attempt, len(killed)) == ("completed", 1, 1), (task.error, worker.tail())
        with closing(sqlite3.connect(sandbox.folder / "vectors.db")) as database:
            stored = dict(database.execute("SELECT key, vector FROM vectors"))
    assert [stored[key] for key in json.loads(task.result)["vector_keys"]] == list(map(mock["vector_of"], chunks))
    assert (len(provider.prompts), sum(provider.batch_sizes)) == (1, len(chunks)), "nothing may be paid for twice"
