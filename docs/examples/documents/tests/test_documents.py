"""Tests for the limits and batches. They use virtual time, so minutes and days pass immediately."""

from collections.abc import Iterator
from pathlib import Path

import httpx2
import pytest
from documents import tasks
from documents.provider import Provider
from documents.tasks import QuotaExceeded, documents_left, submit

from tq import Retry
from tq.testing import MemoryBroker, memory_broker


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.run(tasks.app)
        broker.run_until_idle()  # The worker starts and declares the limits.
        yield broker


@pytest.fixture(autouse=True)
def provider(broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Provider:
    provider = Provider(clock=lambda: broker.now.timestamp())
    http = httpx2.Client(transport=httpx2.WSGITransport(provider))
    monkeypatch.setattr(tasks, "llm", tasks.llm.with_options(http_client=http))
    monkeypatch.chdir(tmp_path)  # The vector store is a file in the working directory.
    return provider


def test_bad_chunk_fails_alone(broker: MemoryBroker) -> None:
    handle = submit("acme", "Hello\n\n\0\n\nBye", is_paid=True)
    assert [key is not None for key in handle.result().vector_keys] == [True, False, True]


LONG = "word " * 6_000  # 10,000 tokens, which the app estimates as 7,500


def test_backlog_follows_the_rate_although_estimates_are_low(broker: MemoryBroker, provider: Provider) -> None:
    for _ in range(12):
        submit("acme", LONG, is_paid=True)
    start = broker.now
    broker.advance(20)
    allowed = 190_000 * (broker.now - start).total_seconds() / 60
    assert allowed <= provider.tokens_used <= allowed + 3_200 + 10_200  # The burst and one call can run ahead.
    assert provider.rejected == 0


def test_429_pauses_all_calls(broker: MemoryBroker, provider: Provider) -> None:
    provider.unavailable_until = broker.now.timestamp() + 30
    first = submit("acme", "Hello", is_paid=True)
    broker.run_until_idle()
    handles = [first, *(submit("globex", "Hello", is_paid=True) for _ in range(3))]
    broker.run_until_done()
    assert provider.rejected == 1
    assert [(handle.status().state, handle.status().attempt) for handle in handles] == [("completed", 1)] * 4


def test_documents_share_batches(broker: MemoryBroker, provider: Provider) -> None:
    handles = [submit(tenant, "\n\n".join(["Hello"] * 35), is_paid=True) for tenant in ("acme", "globex")]
    broker.run_until_done()
    assert provider.batch_sizes == [64, 6]
    assert all(all(handle.result().vector_keys) for handle in handles)


def test_document_finishes_if_its_batch_keeps_failing(
    broker: MemoryBroker, provider: Provider, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(request: object) -> None:
        raise ConnectionError

    monkeypatch.setattr(provider, "embed", fail)
    broker.client.set_queue("default", retry=Retry(max_attempts=2))
    assert submit("acme", "Hello\n\nBye", is_paid=True).result().vector_keys == [None, None]


def test_paid_document_overtakes_free_ones_and_free_tenants_take_turns(
    broker: MemoryBroker, provider: Provider
) -> None:
    for _ in range(6):
        submit("hobby", f"hobby {LONG}", is_paid=False)
    broker.run_until_idle()
    submit("student", f"student {LONG}", is_paid=False)
    submit("acme", f"acme {LONG}", is_paid=True)
    broker.advance(20)
    order = [prompt.split()[1] for prompt in provider.prompts]
    assert order[:2] == ["hobby", "acme"]
    assert "student" in order[2:5]


def test_quota_rejects_only_its_free_tenant_until_the_next_day(broker: MemoryBroker) -> None:
    broker.client.set_limit("tenant.daily", quota="2/d")
    submit("hobby", "Hello", is_paid=False)
    for _ in range(12):  # The document counts once while it is pending, running, suspended, resumed and finished.
        assert documents_left("hobby") == 1
        broker.advance(0.25)
    submit("hobby", "Hello", is_paid=False)
    with pytest.raises(QuotaExceeded):
        submit("hobby", "Hello", is_paid=False)
    paid = [submit("acme", "Hello", is_paid=True) for _ in range(3)]
    broker.advance(23 * 3600)
    assert [handle.status().state for handle in paid] == ["completed"] * 3
    assert (documents_left("hobby"), documents_left("student")) == (0, 2)
    broker.advance(3600)
    assert documents_left("hobby") == 2


def test_document_that_waits_for_the_provider_counts_once(broker: MemoryBroker) -> None:
    broker.client.pause_limit("llm.requests", 60)
    submit("hobby", "Hello", is_paid=False)
    broker.advance(30)
    assert documents_left("hobby") == 99
