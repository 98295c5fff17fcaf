"""A form saves what the user meant, and an action says what it will do."""

import re

import pytest

from tq import App, InvalidRequest, step
from tq.web.ui.payload_forms import hash_payload

RAW, JSON = "application/octet-stream", "application/json"


def edit(visitor, id, text, **fields):
    return visitor.open(f"/edit/{id}", {"payload": text, "shown": hash_payload(visitor.client.get(id)), **fields})


def is_question(page):
    return 'name="confirmed"' in page


def finish(client, count, *, error=None):
    with client.register_worker(["job"], ["default"]) as session:
        for task in session.claim(count, wait=0):
            session.complete(task) if error is None else session.fail(task, error, permanent=True)


@pytest.mark.parametrize(
    ("content_type", "old", "new", "is_saved"),
    [
        (RAW, b'{"name":"Cli"}', '{"name":"Cli2",}', False),
        (RAW, b'{"name":"Cli"}', "Cli2", False),
        (RAW, b'{"name":"Cli"}', '["Cli2"]', False),
        (RAW, b"", '{"name":', False),
        (f"{JSON}; charset=utf-8", b"1", "{", False),
        (RAW, b'{"name":"Cli"}', '{"name":"Cli2"}', True),
        (RAW, b"[INFO] a line", "[INFO] another", True),
        ("text/plain", b"{}", "{", True),
    ],
)
def test_arguments_are_validated_however_they_were_submitted(visitor, content_type, old, new, is_saved):
    id = visitor.client.submit("shop.greet", old, content_type=content_type).id
    visitor.open(f"/again/{id}", {"payload": new})
    edit(visitor, id, new)
    assert (visitor.client.get(id).payload, len(visitor.client.list().tasks)) == (
        (new.encode(), 2) if is_saved else (old, 1)
    )


def test_renamed_argument_needs_confirmation(visitor):
    id = visitor.client.submit("shop.greet", b'{"name":"A"}').id
    assert is_question(edit(visitor, id, '{"nmae":"B"}'))
    assert visitor.client.get(id).payload == b'{"name":"A"}'
    edit(visitor, id, '{"nmae":"B"}', confirmed="true")
    assert visitor.client.get(id).payload == b'{"nmae":"B"}'


@pytest.mark.parametrize(("text", "asks"), [('{"times":3}', True), ('{"times":3,"name":"A"}', False)])
def test_edited_copy_of_a_dependent_task_needs_its_inputs(visitor, text, asks):
    first = visitor.client.submit("job").id
    id = visitor.client.submit("shop.repeat", b'{"times":2}', depends_on=[first]).id
    assert is_question(visitor.open(f"/again/{id}", {"payload": text})) == asks


def test_running_steps_again_needs_confirmation(visitor):
    app, payments = App(), []
    pay = step(name="pay")(lambda: payments.append(1))
    order = app.durable_task(name="order")(lambda: pay())
    visitor.broker.run(app)
    (handle := order.submit()).result()
    assert is_question(visitor.open(f"/again/{handle.id}", {}))
    assert re.search(r'action="/do/run_task_again" data-confirm="\w', visitor.open(f"/tasks/{handle.id}"))
    visitor.broker.advance(60)
    assert payments == [1]


@pytest.mark.parametrize(
    ("options", "may_move", "may_edit"),
    [
        ({}, True, True),
        ({"unique": "k"}, True, False),
        ({"order_key": "k"}, False, False),
        ({"order_key": "k", "delay": 60}, True, False),
    ],
)
def test_change_that_would_be_refused_is_not_offered(visitor, options, may_move, may_edit):
    page = visitor.open(f"/tasks/{visitor.client.submit('job', b'{}', **options).id}")
    assert ('name="due"' in page, "/edit/" in page) == (may_move, may_edit)
    assert page.count("cannot be changed, because") == [may_move, may_edit].count(False)


def test_preview_counts_by_state_and_shows_errors_and_arguments(visitor):
    for n in range(30):
        visitor.client.submit("job", b'{"n": %d}' % n)
    finish(visitor.client, 5, error="no stock")
    finish(visitor.client, 22)
    visitor.client.cancel_where(type="job")
    for url, counts in (
        ("purge_tasks?type=job", {"completed": "22", "dead": "5", "cancelled": "3"}),
        ("retry_tasks?state=cancelled&state=dead", {"dead": "5", "cancelled": "3"}),
    ):
        page = visitor.open(f"/bulk/{url}")
        assert dict(re.findall(r">(\w+) <b>(\d+)</b>", page)) == counts
    assert ("no stock" in page, "n=0" in page) == (True, True)
    assert re.findall(r'name="state" value="(\w+)', page) == ["cancelled", "dead"]
    assert "/bulk/retry_tasks?state=cancelled&state=dead" in visitor.open("/tasks?state=cancelled&state=dead")


def test_late_cancellation_is_an_error(visitor):
    id = visitor.client.submit("job").id
    finish(visitor.client, 1)
    visitor.open("/do/cancel_task", {"id": id, "back": "/tasks"})
    assert visitor.flash.startswith("!")


@pytest.mark.parametrize("kind", ["queue", "cron"])
def test_second_pause_keeps_the_reason(visitor, kind):
    visitor.client.set_cron("mail", "@yearly", "job")
    for reason, is_error in ("provider is down", False), ("provider is down", False), ("", True), ("other", True):
        page = visitor.open(f"/do/pause_{kind}", {"name": "mail", "reason": reason, "back": f"/{kind}s"})
        assert (visitor.flash.startswith("!"), "<small>provider is down" in page) == (is_error, True)


@pytest.mark.parametrize("key", [{}, {"key": "eu"}])
def test_shorter_pause_of_a_limit_says_that_the_longer_one_stays(visitor, key):
    visitor.client.set_limit("api", rate="5/s")
    for seconds, is_error in (600, False), (3_600, False), (60, True):
        visitor.open("/do/pause_limit", {"name": "api", "seconds": seconds, "back": "/limits", **key})
        assert visitor.flash.startswith("!") == is_error


def test_only_a_keys_own_override_can_be_removed(visitor):
    visitor.client.set_limit("api", rate="5/s")
    visitor.client.set_limit("api", key="eu", rate="5/s")
    assert [row.has_override for key in ("eu", "us") for row in visitor.client.limits("api", key=key)[0].keys] == [
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("text", "shown"), [("7d", "7d"), ("5400", "90m"), ("36h", "36h"), ("1.5", "1.5s"), ("61", "61s")]
)
def test_duration_is_shown_with_its_unit(visitor, text, shown):
    page = visitor.open("/do/set_queue", {"name": "mail", "finished_keep": text, "back": "/queues/mail"})
    assert f'name="finished_keep" value="{shown}"' in page


def test_rate_without_a_period_gets_an_example(visitor):
    visitor.open("/do/set_queue", {"name": "mail", "rate": "10", "back": "/queues"})
    assert "100/s" in visitor.flash


@pytest.mark.parametrize("name", [".", "..", "~", "a/b", "mail"])
def test_link_leads_to_its_queue(visitor, name):
    url = visitor.site.renderer.queue_url(name)
    assert not url.endswith(".") or "?" in url
    assert "No queue has this name" in visitor.open(url)
    visitor.client.submit("job", queue=name)
    assert "No queue has this name" not in visitor.open(url)


def test_promise_says_that_its_task_has_ended(visitor):
    app = App()
    approval = app.promise("approval", bool)
    order = app.durable_task(name="order")(lambda: approval.task("Approve?", key="A4").result())
    visitor.broker.run(app)
    handle = order.submit()
    visitor.broker.advance(60)
    (promise,) = visitor.client.list(type="approval").tasks
    for has_ended in (False, True):
        pages = [visitor.open(url) for url in (f"/tasks/{promise.id}", "/tasks?type=approval&state=waiting")]
        assert ["have finished" in page for page in pages] == [has_ended] * 2
        handle.cancel(wait=60)


def test_audit_log_links_to_newer_entries(visitor):
    for n in range(120):
        visitor.client.set_queue("mail", max_length=n + 1)
    for skip, newer in (100, "/audit"), (900, "/audit?skip=20"):
        page = visitor.open(f"/audit?skip={skip}")
        assert (f'rel="prev" href="{newer}"' in page, "is empty" in page) == (True, False)


def test_key_cannot_have_the_name_of_the_key_file(visitor):
    with pytest.raises(InvalidRequest, match="reserved"):
        visitor.client.create_key("file-admin", "viewer")
