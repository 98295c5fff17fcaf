"""Input far past the limits gets a short error that names the limit, and takes little memory to reject."""

import json
import tracemalloc

import pytest

from tests.integration.cluster.http import start_web_server
from tq import Client, PayloadTooLarge, limits
from tq.web.api.json_limits import CONTAINERS_MAX

LISTS = b"[" + b"[]," * 5_000_000 + b"[]]"


@pytest.fixture(scope="module")
def web(shared_sandbox, shared_broker):
    return start_web_server(shared_sandbox, shared_broker)


def peak_bytes(web):
    with open(f"/proc/{web.process.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmHWM")) * limits.KIB


CASES = {
    "1,001 tasks": ("/tasks", lambda: json.dumps([{"type": "t"}] * 1_001).encode(), {}, 400, "1,000"),
    "long name": ("/tasks", lambda: b'{"type": "t", "%b": 1}' % (b"x" * 5 * limits.MIB), {}, 400, "xxx"),
    "empty lists": ("/tasks", lambda: LISTS, {}, 413, "1,000,000"),
    "empty lists in a payload": ("/tasks", lambda: b'{"type": "t", "payload": %b}' % LISTS, {}, 413, "1,000,000"),
    "empty objects in UTF-16": ("/tasks", lambda: f"[{'{},' * 2_000_000}0]".encode("utf-16"), {}, 413, "1,000,000"),
    "empty lists in a signal": (f"/tasks/{'0' * 32}/signals/go", lambda: LISTS, {}, 413, "1,000,000"),
    "long URL": ("/tasks?tag=" + "x" * limits.MIB, bytes, {}, 414, "16,384"),
    "long header": ("/tasks", bytes, {"Cookie": "x" * limits.MIB}, 431, "16,384"),
}


@pytest.mark.parametrize("case", CASES)
def test_request_is_rejected(web, case):
    path, make_body, headers, status, mention = CASES[case]
    before = peak_bytes(web)
    response = web.request("POST", path, body=make_body(), Content_Type="application/json", **headers)
    assert response.status == status
    detail = response.json["detail"]
    assert mention in detail
    assert detail == detail.strip(), "the message must have a subject"
    assert len(response.body) < 4 * limits.KIB
    assert peak_bytes(web) - before < 100 * limits.MIB
    assert web.submit("t", "after")


@pytest.mark.parametrize("part", ["[", '"[', '\\"{', "\\"])
def test_brackets_in_strings_do_not_count(web, part):
    assert web.submit("t", "strings", payload=[part, "[" * (CONTAINERS_MAX + 1), part])


def test_client_rejects_a_payload_without_copying_it(web):
    payload = bytes(300 * limits.MIB)
    with Client(web.brokers) as client:
        tracemalloc.start()
        try:
            with pytest.raises(PayloadTooLarge):
                client.submit("t", payload)
            _current, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < 10 * limits.MIB
