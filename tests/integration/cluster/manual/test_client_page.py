"""Run each example in docs/reference/client.md against a real broker and the sample worker."""

import re

import pytest

from tests.integration.cluster.processes import ROOT, Broker, Sandbox
from tests.support.example_warnings import check_records

PAGE = ROOT / "docs" / "reference" / "client.md"
EXAMPLES = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)


@pytest.fixture(scope="module")
def address(shared_sandbox: Sandbox, shared_broker: Broker) -> str:
    worker = shared_sandbox.worker(shared_broker, "tq.samples")
    worker.start()
    return shared_broker.address


def test_there_are_examples_for_threads_and_for_coroutines() -> None:
    assert any("with Client(" in text for text in EXAMPLES)
    assert any("asyncio.run(" in text for text in EXAMPLES)


@pytest.mark.parametrize("number", range(len(EXAMPLES)))
def test_each_example_works(
    number: int, address: str, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    text = EXAMPLES[number]
    assert "127.0.0.1:7379" in text, "each example must create its own client"
    exec(compile(text.replace("127.0.0.1:7379", address), f"{PAGE.name}, example {number}", "exec"), {})
    check_records(caplog.records)
    if "print(info.state, info.result)" in text:
        assert capsys.readouterr().out == "completed b'hello'\n"
