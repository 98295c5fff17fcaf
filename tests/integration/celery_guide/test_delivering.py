"""A differential test: for every option of ``apply_async``, a task must see the same request on tq as on Redis.

``normalize`` has the only permitted differences.
"""

import datetime
import decimal
import inspect
import pickle
import re
import uuid
from pathlib import Path

import pytest
from celery import Celery, Task, _state, chain, chord, group

from tests.integration.celery_guide.conftest import URL_VARIABLE, Backend, GuideApp, load, with_key
from tests.integration.cluster.processes import ROOT, TQ_COMMAND, eventually

pytestmark = [
    pytest.mark.short,
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning"),  # Celery never closes its Redis clients.
]
TIMEOUT_S = 120
PAST, FUTURE = (datetime.datetime(year, 1, 2, tzinfo=datetime.UTC) for year in (2020, 2100))
IGNORE = {"task": "tests.integration.celery_guide.delivering.ignore", "args": [], "kwargs": {}, "options": {}}
CUSTOM = {"user": "u-17", "model": {"id": 3, "tags": ["a", None]}, "dry_run": False, "branch": None, "ratio": 0.5}

OPTIONS = {
    "none": {},
    "kwargs": {"kwargs": {"to": "ana", "at": PAST}},
    "ids": {"task_id": "own-id", "root_id": "root", "parent_id": "parent", "group_id": "group", "group_index": 2},
    "countdown": {"countdown": 0.01},
    "eta": {"eta": PAST},
    "expires-in": {"expires": 3_600},
    "expires-at": {"expires": FUTURE},
    "priority": {"priority": 7},
    "queue": {"queue": "delivering-topic", "routing_key": "shop.eu"},
    "exchange": {"exchange": "delivering-topic", "exchange_type": "topic", "routing_key": "shop.eu"},
    "route-name": {"route_name": "other"},
    "pickle": {"serializer": "pickle"},
    "compression": {"compression": "zlib"},
    "headers": {"headers": {"tenant": "eu", "nested": {"at": PAST}}},
    "names": {"shadow": "alias", "argsrepr": "(hidden)", "kwargsrepr": "{hidden}", "origin": "web-1"},
    "time-limits": {"time_limit": 600, "soft_time_limit": 500},
    "links": {"link": IGNORE, "link_error": IGNORE},
    "results": {"ignore_result": True, "add_to_parent": False, "reply_to": "replies"},
    "counters": {"retries": 2, "replaced_task_nesting": 1},
    "publishing": {"retry": True, "retry_policy": {"max_retries": 1}, "timeout": 60, "confirm_timeout": 60},
    "amqp-flags": {"delivery_mode": 1, "mandatory": True, "immediate": False},
    "amqp-properties": {"app_id": "shop", "message_id": "m", "user_id": "u", "type": "t", "timestamp": 1},
    "correlation": {"correlation_id": "own"},
    "stamps": {"stamped_headers": ["batch"], "batch": "b-1"},
    "custom": CUSTOM,
    "custom-types": {"at": PAST, "price": decimal.Decimal("1.5"), "key": uuid.UUID(int=1), "raw": b"\xff", "row": (1,)},
    "custom-with-pickle": {"serializer": "pickle", **CUSTOM},
    "reserved": {"delivery_tag": "1", "body_encoding": "base64"},
    "retried": CUSTOM,
    "forwarded": CUSTOM,
}
CANVASES = {
    "send-task": lambda page, call: page.app.send_task(call.task, call.args, **CUSTOM),
    "in-chain": lambda page, call: chain(page.ignore.si(), call.set(**CUSTOM), page.ignore.si()).delay(),
    "in-group": lambda page, call: group(call, page.ignore.si()).apply_async(**CUSTOM),
    "in-chord": lambda page, call: chord([call.set(**CUSTOM)], page.ignore.si()).delay(),
    "chord-body": lambda page, call: chord([page.ignore.si()], call.set(**CUSTOM)).delay(),
    "callback": lambda page, call: page.ignore.apply_async(link=call.set(**CUSTOM)),
}
CASES = [*OPTIONS, *CANVASES]
RELATIVE_TIMES = {"countdown": "eta", "expires-in": "expires", "expires-at": "expiration"}
COVERED_OTHERWISE = {"self", "name", "args", "options", "chain", "chord", "task_type"}
NOT_IN_THE_MESSAGE = {"producer", "publisher", "connection", "router", "result_cls"}


def observe(broker, worker, sandbox, urls):
    """Send every case, and return the requests that the tasks saw."""
    folder = sandbox.folder / f"delivering-{broker}-{worker}"
    folder.mkdir()
    environ = {URL_VARIABLE: with_key(urls(broker), "worker"), "GUIDE_FOLDER": str(folder)}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environ.items():
            patch.setenv(name, value)
        patch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
        page = GuideApp(load(Path(__file__).with_name("delivering.py")), Backend(broker, urls(broker), sandbox))
        try:
            if worker == "celery":
                process = page.start_worker("-c", "1", "--without-mingle", "--without-gossip", environ=environ)
            else:
                argv = [*TQ_COMMAND, "worker", "--celery", f"{page.program.__name__}:app", "--concurrency", "1"]
                page.workers.append(process := sandbox.process(folder.name, argv, [ROOT], environ))
                process.start()
            for case, options in OPTIONS.items():
                page.record.apply_async((case,), **options)
            for case, send in CANVASES.items():
                send(page, page.record.si(case))
            for case in CASES:
                eventually(f"{case} has run", (folder / case).exists, process, TIMEOUT_S)
            return {case: normalize(case, pickle.loads((folder / case).read_bytes())) for case in CASES}
        finally:
            page.close()


def normalize(case, request):
    """Remove what describes the transport's own storage, and mask the values that differ between any two runs."""
    properties = request["properties"]
    properties.pop("body_encoding", None)  # tq stores a text body without Base64.
    del properties["delivery_tag"], request["hostname"]
    # Redis reports this only for a redelivery.
    assert not properties["delivery_info"].pop("redelivered", False)
    assert not request["delivery_info"].pop("redelivered")
    if name := RELATIVE_TIMES.get(case):
        assert (request if name in request else properties).pop(name)
    return mask_ids(request)


def mask_ids(value):
    if isinstance(value, dict):
        return {name: mask_ids(item) for name, item in value.items()}
    if isinstance(value, list):
        return [mask_ids(item) for item in value]
    return re.sub(r"^[0-9a-f-]{36}$|^gen\d+@.*", "random", value) if isinstance(value, str) else value


@pytest.fixture(scope="module")
def on_redis(sandbox, urls):
    return observe("redis", "celery", sandbox, urls)


@pytest.fixture(scope="module", params=["celery", "tq"], ids="{}-worker".format)
def on_tq(request, sandbox, urls):
    return observe("tq", request.param, sandbox, urls)


@pytest.mark.parametrize("case", CASES)
def test_task_sees_the_same_request_as_on_redis(case, on_redis, on_tq):
    assert on_tq[case] == on_redis[case]


def test_custom_options_are_in_the_properties(on_tq):
    assert {name: on_tq["custom"]["properties"].get(name) for name in CUSTOM} == CUSTOM


def test_table_has_every_named_option():
    named = {name for method in (Task.apply_async, Celery.send_task) for name in inspect.signature(method).parameters}
    assert named - COVERED_OTHERWISE - NOT_IN_THE_MESSAGE <= {name for options in OPTIONS.values() for name in options}
