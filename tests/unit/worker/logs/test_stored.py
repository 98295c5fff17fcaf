"""``store_log=True`` on the test brokers, from a task's log call to ``log()`` and ``tq logs``."""

import asyncio
import json
import logging
from contextlib import nullcontext

import anyio
import pytest

from tests.unit.cli.fake import run
from tq import (
    App,
    Fatal,
    Finished,
    InvalidRequest,
    InvalidState,
    JsonCodec,
    Middleware,
    NotFound,
    Retry,
    Snooze,
    TaskFailed,
    WaitTimeout,
    current,
    limits,
    sleep,
    step,
)
from tq.attempt.log_capture import LINE_CHARS_MAX
from tq.broker.leader.disk_watch import DiskWatch
from tq.errors import ConfigError, DiskFull
from tq.model.task_log import LOG_VALUE
from tq.observability.log_format import FORMATTED
from tq.statemachine.commands import ValuesSet
from tq.testing import cluster, inline, memory_broker
from tq.worker.attempts.held_writes import LOG_DROPPED_EVENT, HeldLogs
from tq.worker.logs.lines import capture_line
from tq.worker.logs.stored import LINES_MAX

log = logging.getLogger("shop")
every_runtime = pytest.mark.parametrize("runtime", ["def", "trio", "asyncio"])


class Scrambled:
    """A codec that hides its input, logs, and fails the calls in ``failing`` that concern a log."""

    encrypts = True

    def __init__(self):
        self.failing = set()

    def encode(self, value, hint):
        if hint is str:
            log.info("encoding")
            self._fail("encode")
        content_type, data = JsonCodec().encode(value, hint)
        return content_type + "+x", data[::-1]

    def decode(self, data, content_type, hint):
        if hint is str:
            self._fail("decode")
        return JsonCodec().decode(data[::-1], content_type.removesuffix("+x"), hint)

    def _fail(self, call):
        if call in self.failing:
            raise OSError("hidden-line")


def declare(app, runtime, script, name="task", **options):
    """Declare a task that runs the generator function ``script``, and waits for the seconds that it yields."""

    def in_thread(label: str = "") -> None:
        for seconds in script(label):
            current().wait_cancelled(seconds)

    async def on_loop(label: str = "") -> None:
        for seconds in script(label):
            await anyio.sleep(seconds)

    options = {"store_log": True, **options} | ({} if runtime == "def" else {"runtime": runtime})
    return app.task(name=name, **options)(in_thread if runtime == "def" else on_loop)


def words(handle):
    return [line.split()[-1] for line in handle.log()]


def tq(broker, *arguments):
    return run(nullcontext(broker.client), *arguments)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def succeed():
    yield 0


def fail():
    raise ValueError
    yield


def give_up():
    raise Fatal("no")
    yield


def snooze():
    raise Snooze(5)
    yield


def hang():
    yield 60


ENDINGS = {
    "success": (succeed, {}, "completed", 1),
    "retry": (fail, {}, "completed", 2),
    "death": (give_up, {}, "dead", 1),
    "snooze": (snooze, {}, "completed", 2),
    "timeout": (hang, {"timeout": 1}, "completed", 2),
    "deadline": (hang, {"deadline": 1}, "dead", 1),
}


@every_runtime
@pytest.mark.parametrize("codec", [JsonCodec, Scrambled])
@pytest.mark.parametrize("ending", ENDINGS)
def test_log_has_the_lines_of_every_run(broker, runtime, codec, ending):
    end_first_run, options, state, run_count = ENDINGS[ending]
    app, runs = App(codec=codec()), []

    def script(_label):
        runs.append(f"run{len(runs)}")
        log.info(runs[-1])
        if len(runs) == 1:
            yield from end_first_run()

    task = declare(app, runtime, script, **options)
    broker.run(app)
    handle = task.submit()
    broker.run_until_done()
    assert (handle.status().state, words(handle)) == (state, [f"run{number}" for number in range(run_count)])


@every_runtime
def test_concurrent_tasks_get_only_their_own_lines(runtime):
    app = App()

    def script(label):
        for number in range(3):
            log.info("%s%d", label, number)
            yield 1

    task, other = declare(app, runtime, script), declare(app, runtime, script, "other", store_log=False)
    with memory_broker() as broker:
        broker.run(app)
        handles, without = {label: task.submit(label) for label in "abc"}, other.submit("x")
        log.info("outside")
        broker.run_until_done()
        for label, handle in handles.items():
            assert words(handle) == [f"{label}0", f"{label}1", f"{label}2"]
        assert without.log() == []
        assert broker.client.task_values(without.id, name=LOG_VALUE).values == {}


def test_only_a_task_that_has_stored_values_reads_its_log(broker, monkeypatch):
    app, reads, limit_wait = App(), [], HeldLogs.limit_wait
    monkeypatch.setattr(
        HeldLogs, "limit_wait", lambda *call: reads.append(call[1].context.attempt) or limit_wait(*call)
    )

    def script(_label):
        if current().attempt > 1:
            log.info("try%d", current().attempt)
        yield from fail() if current().attempt < 3 else succeed()

    task = declare(app, "def", script)
    broker.run(app)
    handle = task.submit()
    handle.result()
    assert (words(handle), reads) == (["try2", "try3"], [3])


def test_inline_stores_info_lines_and_restores_logging():
    app, before = App(), (logging.root.level, list(logging.root.handlers))

    @app.task(name="greet", store_log=True)
    def greet() -> None:
        log.debug("hidden")
        log.info("hello %s", "you", extra={"order": 7})

    with inline(app):
        handle = greet.submit()
        assert [line.split(" ", 1)[1] for line in handle.log()] == ["info shop: hello you order=7"]
        assert asyncio.run(handle.alog()) == handle.log()
    assert (logging.root.level, logging.root.handlers) == before


def test_replay_repeats_no_line_but_middleware_and_new_generations_add_theirs(broker):
    class Announce(Middleware):
        def before(self, ctx):
            log.info("before")

    app = App(worker_middleware=[Announce()])

    @step(name="work")
    def work(name: str) -> None:
        log.info(name)

    @app.durable_task(name="order", store_log=True)
    def order(generation: int) -> None:
        log.info("begin%d", generation)
        work("step")
        if generation == 1:
            sleep(3600)
            log.info("awake")
            order.continue_as_new(2)

    broker.run(app)
    handle = order.submit(1)
    handle.result()
    assert words(handle) == ["before", "begin1", "step", "before", "awake", "before", "begin2", "step"]


@pytest.mark.usefixtures("unchecked_histories")
def test_unchecked_history_keeps_logging_after_it_has_left_its_stored_steps(broker):
    app = App()

    @step(name="work")
    def work(attempt: int) -> None:
        pass

    @app.task(name="varying", store_log=True)
    def varying() -> None:
        work(current().attempt)
        log.info("try%d", current().attempt)
        assert current().attempt == 2

    broker.run(app)
    handle = varying.submit()
    handle.result()
    assert [word for word in words(handle) if word.startswith("try")] == ["try1", "try2"]


def test_plain_tasks_retry_keeps_the_lines_before_its_stored_step(broker):
    app = App()
    work = step(name="work")(lambda: None)

    @app.task(name="plain", store_log=True)
    def plain() -> None:
        log.info("try%d", current().attempt)
        if current().attempt != 2:
            work()
        assert current().attempt == 3

    broker.run(app)
    handle = plain.submit()
    handle.result()
    assert words(handle) == ["try1", "try2", "try3"]


def test_resumed_fan_out_repeats_only_the_line_after_the_latest_result(broker):
    app, numbers = App(), range(1, 6)

    @app.task(name="child")
    def child(number: int) -> int:
        return number

    async def branch(number: int) -> None:
        handle = await child.options(delay=3600 * number).asubmit(number)
        log.info("done%d", await handle.aresult())

    @app.durable_task(name="parent", store_log=True, runtime="asyncio")
    async def parent() -> None:
        await asyncio.gather(*map(branch, numbers))

    broker.run(app)
    handle = parent.submit()
    handle.result()
    assert list(dict.fromkeys(words(handle))) == [f"done{number}" for number in numbers]
    assert max(map(words(handle).count, words(handle))) <= 2


def test_suspension_adds_the_lines_of_middleware_but_not_of_finally(broker):
    class Announce(Middleware):
        def after(self, ctx, *_outcome):
            log.info("after")

    app = App(worker_middleware=[Announce()])

    @app.durable_task(name="nap", store_log=True)
    def nap() -> None:
        try:
            sleep(3600)
        finally:
            log.info("finally")

    broker.run(app)
    handle = nap.submit()
    handle.result()
    assert words(handle) == ["after", "finally", "after"]


FRAMES = "failed\nTraceback (most recent call last):\n" + '  File "shop.py", line 1, in load\n    parse()\n' * 30


@pytest.mark.parametrize(
    ("fields", "end"),
    [
        ({FORMATTED: FRAMES + "ValueError: no price\n"}, "\nValueError: no price"),
        ({FORMATTED: FRAMES + "shop.KeyError: a\nb", "exc_info": KeyError()}, "\nshop.KeyError: a\nb"),
        ({FORMATTED: FRAMES + "ValueError: " + "x" * 900}, "\nValueError: " + "x" * 236 + "…"),
        ({"event": "x" * 900, "exc_info": ValueError("no price")}, "x… (ValueError: no price)"),
        ({FORMATTED: "first\n" + "x" * 900}, "first\n" + "x" * 493 + "…"),
    ],
    ids=["traceback", "message with two lines", "long message", "one line", "long last line"],
)
def test_long_record_keeps_its_error(broker, fields, end):
    app = App()

    def script(_label):
        capture_line(fields)
        yield 0

    task = declare(app, "def", script)
    broker.run(app)
    handle = task.submit()
    handle.result()
    text = "\n".join(handle.log())
    assert (len(text), text[-len(end) :]) == (LINE_CHARS_MAX, end)


def test_hook_and_rerun_have_their_own_logs(broker):
    app = App()

    def script(_label):
        log.info(current().id)
        yield 0

    task = declare(app, "def", script)
    hook_ids = []

    @app.on_finished(task, name="hook", queue="default", store_log=True)
    def hook(finished: Finished[None]) -> None:
        hook_ids.append(current().id)
        log.info("hook")

    broker.run(app)
    first = task.submit()
    first.result()
    second = task.handle(broker.client.run_again(first.id).id)
    broker.run_until_done()
    assert [words(first), words(second), words(task.handle(hook_ids[0]))] == [[first.id], [second.id], ["hook"]]


@pytest.mark.parametrize("text", ["short", "\u8a9e" * 600 + "\ud800"], ids=["many lines", "long lines"])
def test_log_is_a_bounded_tail_that_counts_its_dropped_lines(broker, text, caplog, monkeypatch):
    app = App()
    for handler in logging.root.handlers:  # pytest-xdist cannot send a report that has a lone surrogate.
        if isinstance(handler, type(caplog.handler)):
            monkeypatch.setattr(handler, "level", logging.ERROR)

    def script(_label):
        for number in range(250):
            log.info("%d-%d %s", current().attempt, number, text)
        if current().attempt == 1:
            yield from fail()

    task = declare(app, "def", script)
    broker.run(app)
    handle = task.submit()
    handle.result()
    lines = handle.log()
    assert [line.split()[3] for line in lines] == [f"2-{number}" for number in range(250 - len(lines), 250)]
    assert len(lines) == LINES_MAX if text == "short" else 0 < len("".join(lines).encode()) <= limits.VALUE_BYTES_MAX
    document = json.loads(tq(broker, "logs", handle.id, "--output", "json").stdout)
    assert document == {"dropped": 500 - len(lines), "lines": lines}


def test_watch_prints_each_line_once_while_the_task_runs(broker):
    app = App()

    def script(_label):
        for number in range(3):
            log.info("line%d", number)
            yield 10

    task = declare(app, "trio", script)
    broker.run(app)
    handle = task.submit()
    broker.advance(3)
    assert words(handle) == ["line0"]
    assert tq(broker, "logs", handle.id, "--watch").stdout.splitlines() == handle.log()
    assert words(handle) == ["line0", "line1", "line2"]


def test_encrypted_log_is_readable_only_with_its_codec_and_until_the_purge(broker):
    app = App()

    def script(_label):
        log.info("card-4242")
        yield 0

    task = declare(app, "def", script, codec=Scrambled())
    broker.run(app)
    handle = task.submit()
    handle.result()
    assert words(handle) == ["card-4242"]
    assert b"card-4242" not in broker.client.task_values(handle.id, name=LOG_VALUE).values[LOG_VALUE].data
    result = tq(broker, "logs", handle.id)
    assert (result.exit_code != 0, result.stdout) == (True, "")
    stranger = App()
    with stranger.use(broker.client), pytest.raises(InvalidRequest):
        declare(stranger, "def", script).handle(handle.id).log()
    broker.client.purge(handle.id)
    with pytest.raises(NotFound):
        handle.log()


@every_runtime
@pytest.mark.parametrize("call", ["encode", "decode"])
def test_codec_outage_costs_only_the_new_lines(broker, runtime, call, caplog):
    app = App(codec=(codec := Scrambled()))

    def script(_label):
        attempt = current().attempt
        codec.failing = {call} if attempt == 2 else set()
        log.info("try%d", attempt)
        yield from fail() if attempt < 3 else succeed()

    async def on_loop() -> None:
        list(script(""))

    def in_thread() -> None:
        list(script(""))

    options = {} if runtime == "def" else {"runtime": runtime}
    task = app.task(name=f"{runtime}-{call}", store_log=True, **options)(in_thread if runtime == "def" else on_loop)
    broker.run(app)
    handle = task.submit()
    handle.result()
    assert words(handle) == ["try1", "try3"]
    assert "OSError" in caplog.text
    assert "hidden-line" not in caplog.text


@every_runtime
def test_full_disk_drops_the_log_and_delays_neither_steps_nor_the_outcome(monkeypatch, runtime):
    guard = DiskWatch.guard

    def guard_full_disk(*arguments):
        def propose(command, *others):
            if isinstance(command, ValuesSet):
                raise DiskFull("the disk is full", retry_after=2)
            guarded(command, *others)

        guarded = guard(*arguments)
        return propose

    monkeypatch.setattr(DiskWatch, "guard", guard_full_disk)
    app = App()

    def script(_label):
        log.info("first")
        yield 3
        log.info("last")

    task = declare(app, runtime, script, retry=Retry(max_attempts=1))
    with memory_broker() as broker:
        worker = broker.run(app)
        handle = task.submit()
        handle.result(3.5)
        assert handle.log() == []
        assert [event for event, _fields in worker.log_events].count(LOG_DROPPED_EVENT) == 1


@every_runtime
@pytest.mark.parametrize("moment", ["start", "middle", "end"])
def test_failover_loses_no_line(runtime, moment):
    app = App()

    def script(_label):
        for current_moment in ("start", "middle", "end"):
            log.info("%s%d", current_moment, current().attempt)
            if (current_moment, current().attempt) == (moment, 2):
                nodes.kill(nodes.leader)
            if current_moment != "end":
                yield 2
        if current().attempt == 1:
            yield from fail()

    task = declare(app, runtime, script)
    with cluster() as nodes:
        nodes.run(app)
        handle = task.submit()
        handle.result()
        assert words(handle) == ["start1", "middle1", "end1", "start2", "middle2", "end2"]


def test_values_omit_the_log_and_waits_ignore_it(broker):
    app = App()
    stage = app.value("stage", str)

    def script(_label):
        stage.set("one")
        for _ in range(3):
            log.info("secret")
            yield 3
        stage.set("two")
        yield 3

    task = declare(app, "trio", script)
    broker.run(app)
    handle = task.submit()
    first = broker.client.task_values(handle.id, wait=None)
    unchanged = broker.client.task_values(handle.id, after=first.version, wait=5)
    assert unchanged == first
    second = broker.client.task_values(handle.id, after=first.version, wait=None)
    assert {name: value.data for name, value in second.values.items()} == {"stage": b'"two"'}
    assert words(handle) == ["secret"] * 3
    assert "secret" not in tq(broker, "values", handle.id).stdout + tq(broker, "status", handle.id, "-v").stdout


def test_waiting_for_a_value_skips_virtual_time_although_the_log_is_newer(broker):
    app = App()
    stage = app.value("stage", str)

    @app.durable_task(name="slow", store_log=True)
    def slow() -> None:
        log.info("sleeping")
        sleep(300 * 86_400)
        stage.set("awake")

    broker.run(app)
    assert stage.get(slow.submit(), timeout=None) == "awake"


def test_name_is_an_ordinary_value_in_a_task_without_the_option(broker):
    app = App()
    own = app.value(LOG_VALUE, str)

    def script(_label):
        own.set("0\nlooks like a log")
        yield 0

    task = declare(app, "def", script, store_log=False)
    broker.run(app)
    handle = task.submit()
    handle.result()
    assert own.get(handle) == "0\nlooks like a log"
    assert list(broker.client.task_values(handle.id).values) == [LOG_VALUE]
    assert "looks like a log" in tq(broker, "values", handle.id).stdout
    assert (handle.log(), tq(broker, "logs", handle.id).stdout) == ([], "")


def test_name_is_reserved_in_a_task_with_the_option(broker):
    app = App()
    own = app.value(LOG_VALUE, str)

    def script(_label):
        log.info("line")
        own.set("mine")
        yield 0

    task = declare(app, "def", script, retry=Retry(max_attempts=1))
    broker.run(app)
    handle = task.submit()
    with pytest.raises(TaskFailed, match="InvalidRequest"):
        handle.result()
    assert words(handle) == ["line"]
    with pytest.raises(InvalidState):
        own.get(handle)


def test_adding_the_option_keeps_an_unfinished_tasks_own_value(broker):
    def script(_label):
        log.info("line")
        if current().attempt == 1:
            own.set("mine")
            yield from fail()

    old, new = App(), App()
    own = old.value(LOG_VALUE, str)
    task = declare(old, "def", script, store_log=False, retry=Retry(backoff_base=600, jitter=0))
    declare(new, "def", script)
    worker = broker.run(old)
    handle = task.submit()
    with pytest.raises(WaitTimeout):
        handle.result(1)
    worker.stop()
    broker.run(new)
    handle.result()
    assert (own.get(handle), handle.log()) == ("mine", [])


@pytest.mark.parametrize(
    ("count", "state"), [(limits.TASK_VALUES_MAX - 1, "completed"), (limits.TASK_VALUES_MAX, "dead")]
)
@pytest.mark.parametrize("logs", [True, False])
def test_option_takes_one_value_whether_or_not_the_task_logs(broker, logs, count, state):
    app = App()
    values = [app.value(f"v{number}", int) for number in range(count)]

    def script(_label):
        if logs:
            log.info("line")
        yield 3
        for value in values:
            value.set(1)

    task = declare(app, "def", script, retry=Retry(max_attempts=1))
    broker.run(app)
    handle = task.submit()
    broker.run_until_done()
    assert handle.status().state == state


@pytest.mark.parametrize("store_log", [True, False])
def test_error_for_too_many_values_mentions_only_an_existing_log(broker, store_log):
    app = App()
    values = [app.value(f"v{number}", int) for number in range(limits.TASK_VALUES_MAX + 1)]

    def script(_label):
        for value in values:
            value.set(1)
        yield 0

    task = declare(app, "def", script, store_log=store_log, retry=Retry(max_attempts=1))
    broker.run(app)
    with pytest.raises(TaskFailed, match="InvalidRequest") as failure:
        task.submit().result()
    assert ("stored log" in str(failure.value)) == store_log


def test_option_is_rejected_if_it_cannot_work():
    app = App()

    def embed(texts: list[str]) -> list[str]:
        return texts

    with pytest.raises(ConfigError):
        app.batch_task(name="batch", size=2, wait=1, store_log=True)(embed)
    with pytest.raises(InvalidRequest):
        app.task(name="task", store_log="yes")(embed)
    assert not app.tasks
