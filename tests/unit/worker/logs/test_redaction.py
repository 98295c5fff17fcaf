"""The lines that an embedded worker stores for each kind of logging configuration."""

import io
import json
import logging
import sys
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import copy_context
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from queue import Queue
from threading import Thread

import pytest
import structlog
from rich.logging import RichHandler

from tq import App
from tq.testing import memory_broker
from tq.worker.context import CURRENT
from tq.worker.embedded.worker import list_bypassed_logs
from tq.worker.handlers import LoadedApp
from tq.worker.logs import capture
from tq.worker.logs import stored as stored_log

log = logging.getLogger("embedded_shop")
structured = structlog.get_logger("embedded_shop")
PLAIN, REDACTED = ["password hunter2"], ["password ***"]
LAST_RESORT = logging.lastResort
_cleanup = ExitStack()


class Redacting(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("hunter2", "***")


class Service(logging.Handler):
    def emit(self, record):
        pass


class InterceptHandler(Service):
    pass


class RedactingFile(logging.StreamHandler):
    def emit(self, record):
        redact(record)
        super().emit(record)


def redact(record):
    record.msg = record.msg.replace("hunter2", "***")
    return True


def reject(record):
    return False


def configured(handler, level="INFO", formatter=None, filter_=None):
    handler.setLevel(level)
    handler.setFormatter(formatter and formatter())
    if filter_ is not None:
        handler.addFilter(filter_)
    return handler


def console(**options):
    return configured(logging.StreamHandler(sys.stderr), **options)


def file(**options):
    return configured(logging.StreamHandler(io.StringIO()), **options)


def queue(*targets, **options):
    handler = configured(QueueHandler(Queue()), "DEBUG", **options)
    if targets:
        listener = QueueListener(handler.queue, *targets, respect_handler_level=True)
        listener.start()
        _cleanup.callback(listener.stop)
        handler.queue.put(logging.makeLogRecord({"levelno": 0}))
        handler.queue.join()  # The listener's thread has now reached its loop.
    return handler


@contextmanager
def running(body, create_handlers, *, store_log=True):
    """Run ``body`` as a task, with an embedded worker's capture. The handlers are added after the worker's start."""
    app = App()
    task = app.task(name="task", store_log=store_log)(body)
    with _cleanup, memory_broker() as broker, capture.capturing(capture.Output()):
        broker.run(app)
        log.handlers = create_handlers()
        handle = task.submit()
        broker.run_until_done()
        yield handle


@pytest.fixture(autouse=True)
def warnings(monkeypatch):
    """Isolate the logger and structlog, and return the reasons for which lines were not stored."""
    reasons, before = [], structlog.get_config().copy()
    was_configured = structlog.is_configured()
    monkeypatch.setattr("tq.testing.worker.capturing_task_logs", nullcontext)
    monkeypatch.setattr(log, "propagate", False)
    monkeypatch.setattr(log, "handlers", [])
    monkeypatch.setattr(logging, "lastResort", LAST_RESORT)  # An earlier test may have set up tq's own.
    monkeypatch.setattr(stored_log.StoredLog, "warn", lambda _log, reason: reasons.append(reason))
    log.setLevel(logging.DEBUG)
    structlog.reset_defaults()
    structlog.configure(logger_factory=structlog.stdlib.LoggerFactory(), processors=[lambda *call: call[2]["event"]])
    yield reasons
    structlog.reset_defaults()
    if was_configured:
        structlog.configure(**before)


def sign_in() -> None:
    log.debug("detail")
    log.info("password hunter2")


CASES = {
    "console": (lambda: [console()], PLAIN),
    "two consoles": (lambda: [console(), console()], PLAIN),
    "file": (lambda: [file()], PLAIN),
    "rich": (lambda: [configured(RichHandler(), formatter=Redacting)], REDACTED),
    "service": (lambda: [configured(Service(), filter_=redact)], REDACTED),
    "file's emit": (lambda: [configured(RedactingFile(io.StringIO()))], REDACTED),
    "file before service": (lambda: [configured(Service()), file(filter_=redact)], REDACTED),
    "console after file": (lambda: [file(level="DEBUG"), console(formatter=Redacting)], REDACTED),
    "console rejects": (lambda: [file(), console(level="ERROR")], []),
    "earlier file redacts": (lambda: [file(formatter=Redacting), console()], REDACTED),
    "later file redacts": (lambda: [console(), file(formatter=Redacting)], REDACTED),
    "file with filters redacts": (lambda: [console(), file(formatter=Redacting, filter_=bool)], REDACTED),
    "later file's filter": (lambda: [console(), file(filter_=redact)], REDACTED),
    "file rejects and redacts": (lambda: [console(), file(formatter=Redacting, filter_=reject)], None),
    "queue": (lambda: [queue(console())], PLAIN),
    "queue's filter": (lambda: [queue(console(), filter_=redact)], REDACTED),
    "listener's formatter": (lambda: [queue(file(level="DEBUG"), console(formatter=Redacting))], REDACTED),
    "memory": (lambda: [configured(MemoryHandler(1, target=file(formatter=Redacting)))], REDACTED),
    "listener's filter": (lambda: [queue(console(filter_=redact))], None),
    "unknown listener": (lambda: [queue()], None),
    "loguru": (lambda: [InterceptHandler()], None),
}


@pytest.mark.parametrize("case", CASES)
def test_log_has_the_lines_as_the_host_writes_them_or_warns(case, warnings):
    create_handlers, lines = CASES[case]
    with running(sign_in, create_handlers) as handle:
        assert (handle.log(), bool(warnings)) == (lines or [], lines is None)


@pytest.mark.parametrize("uses_logging", [True, False])
def test_structlog_is_stored_or_reported(uses_logging):
    def body() -> None:
        structured.info("hello")

    if not uses_logging:
        structlog.reset_defaults()
    app = App()
    app.task(name="task", store_log=True)(body)
    reported = list_bypassed_logs(LoadedApp(app.handlers, app=app))
    with running(body, lambda: [console()]) as handle:
        assert (handle.log(), reported) == ((["hello"], []) if uses_logging else ([], ["task"]))


def test_task_without_the_option_keeps_the_start_of_the_same_lines():
    kept = []

    def body() -> None:
        sign_in()
        log.info("x" * 600 + "\nlast")
        kept.extend(CURRENT.get().log_capture.lines())

    def create_handlers():
        return [configured(Service(), formatter=Redacting), file(level="DEBUG"), console(formatter=Redacting)]

    with running(body, create_handlers, store_log=False):
        assert kept == [*REDACTED, "x" * 499 + "…"]


class Json(logging.Formatter):
    def format(self, record):
        return json.dumps(record.msg)


class RedactingJson(Redacting, Json):
    pass


@pytest.mark.parametrize(
    "fields",
    [
        {"event": "password hunter2"},
        {"event": "it's\nhere", "password": "hunter2", "rows": 7, "is_new": True, "parent": None},
        {"event": "é", "users": [{"password": "hunter2"}]},
    ],
)
@pytest.mark.parametrize(
    ("formatter", "filter_", "stored"),
    [
        (Json, None, "plain"),
        (Json, bool, "plain"),
        (RedactingJson, None, "redacted"),
        (RedactingJson, bool, "redacted"),
        (RedactingJson, reject, "omitted"),
    ],
)
def test_dictionary_is_compared_by_its_values(fields, formatter, filter_, stored, warnings):
    def body() -> None:
        log.info(fields)

    lines = {"plain": [str(fields)], "redacted": [json.dumps(fields).replace("hunter2", "***")], "omitted": []}[stored]
    with running(body, lambda: [console(), file(formatter=formatter, filter_=filter_)]) as handle:
        assert (handle.log(), bool(warnings)) == (lines, not lines)


def structlog_json():
    return structlog.stdlib.ProcessorFormatter(processor=structlog.processors.JSONRenderer(default=lambda _value: "?"))


@pytest.mark.parametrize(
    ("formatter", "filter_", "last_line"),
    [
        (Json, None, "ValueError: hunter2"),
        (Json, bool, "ValueError: hunter2"),
        (structlog_json, None, "ValueError: hunter2"),
        (Redacting, None, "ValueError: ***"),
        (Redacting, bool, "ValueError: ***"),
        (Redacting, reject, None),
    ],
)
def test_traceback_that_is_omitted_from_a_dictionary_is_not_redacted(formatter, filter_, last_line, warnings):
    def body() -> None:
        log.error({"event": "failed", "kind": "ValueError"}, exc_info=ValueError("hunter2"))

    with running(body, lambda: [console(), file(formatter=formatter, filter_=filter_)]) as handle:
        last_lines = [line.splitlines()[-1].strip() for line in handle.log()[-1:]]
    assert (last_lines, bool(warnings)) == ([last_line] if last_line else [], not last_line)


def test_error_that_a_formatter_redacts_without_its_traceback_stays_hidden():
    class ErrorOnly(logging.Formatter):
        def format(self, record):
            return f"{record.getMessage()} ({record.exc_info[1]})".replace("hunter2", "***")

    def body() -> None:
        log.error("failed", exc_info=ValueError("hunter2"))

    with running(body, lambda: [console(), file(formatter=ErrorOnly)]) as handle:
        assert handle.log() == ["failed (***)"]


@pytest.mark.parametrize("fields", [{"event": "password hunter2"}, {"event": "sign in", "password": "hunter2"}])
def test_redaction_by_a_structlog_formatter_applies(fields):
    def body() -> None:
        structured.info(**fields)

    def create_handlers():
        return [
            console(formatter=lambda: formatter(processor=structlog.dev.ConsoleRenderer())),
            file(formatter=lambda: formatter(processor=lambda *call: json.dumps(call[2]).replace("hunter2", "***"))),
        ]

    formatter = structlog.stdlib.ProcessorFormatter
    structlog.configure(processors=[formatter.wrap_for_formatter])
    with running(body, create_handlers) as handle:
        (line,) = handle.log()
    assert json.loads(line) == {name: value.replace("hunter2", "***") for name, value in fields.items()}


@pytest.mark.parametrize(
    ("existing", "added", "lines"),
    [
        ([], console, PLAIN),
        ([], file, PLAIN),
        ([console], file, PLAIN),
        ([console], lambda: file(filter_=redact), REDACTED),
    ],
)
def test_handler_that_the_task_adds_counts_immediately(existing, added, lines, warnings):
    def body() -> None:
        log.info("before")
        log.addHandler(added())
        sign_in()

    with running(body, lambda: [create() for create in existing]) as handle:
        assert (handle.log(), warnings) == (["before"] * len(existing) + lines, [])


def test_line_without_a_handler_is_stored_if_python_prints_it(capsys):
    def body() -> None:
        log.info("quiet")
        log.warning("loud")

    with running(body, list) as handle:
        assert (handle.log(), capsys.readouterr().err) == (["loud"], "loud\n")


def test_hosts_configuration_is_restored():
    before, handler = (logging.getLogRecordFactory(), logging.lastResort), console(filter_=redact)
    with running(sign_in, lambda: [handler]) as handle:
        assert handle.log() == REDACTED
    assert (logging.getLogRecordFactory(), logging.lastResort) == before
    assert (log.handlers, handler.filters) == ([handler], [redact])


@pytest.mark.parametrize("remove", [lambda: log.removeHandler(log.handlers[0]), lambda: log.handlers.pop()])
def test_task_manages_its_own_handlers(remove):
    streams = [io.StringIO() for _ in range(3)]

    def body() -> None:
        for number, stream in enumerate(streams):
            if not log.hasHandlers():
                log.addHandler(logging.StreamHandler(stream))
            log.info("job %d", number)
            remove()

    with running(body, list) as handle:
        assert handle.log() == ["job 0", "job 1", "job 2"]
    assert [stream.getvalue() for stream in streams] == ["job 0\n", "job 1\n", "job 2\n"]


def test_lines_that_a_logger_rejects_leave_no_handlers_behind(monkeypatch):
    handler, rejected = console(), []
    monkeypatch.setattr(log, "filters", [lambda record: record.msg == "kept" or rejected.append(record)])

    def body() -> int:
        for _ in range(100):
            log.info("noise")
        count = len(log.handlers)
        rejected.clear()
        log.info("kept")
        return count

    with running(body, lambda: [handler]) as handle:
        assert handle.result() <= 2 + capture.OPEN_CALLS_MAX
        assert (handle.log(), log.handlers) == (["kept"], [handler])


def test_overlapping_log_calls_are_each_stored_once(monkeypatch):
    def log_in_thread(record):
        if record.msg == "outer":
            thread = Thread(target=copy_context().run, args=(log.info, "inner"))
            thread.start()
            thread.join()
        return True

    def body() -> None:
        log.info("outer")

    monkeypatch.setattr(log, "filters", [log_in_thread])
    with running(body, lambda: [console()]) as handle:
        assert handle.log() == ["inner", "outer"]


@pytest.mark.parametrize("store_log", [False, True])
@pytest.mark.parametrize(("source", "level"), [("", logging.INFO), (".audit", logging.INFO), (".audit", logging.DEBUG)])
def test_flushed_line_of_a_web_request_is_not_the_tasks(source, level, store_log, monkeypatch):
    audit, target, kept = log.getChild("audit"), file(), []
    monkeypatch.setattr(audit, "handlers", [target])

    def body() -> None:
        audit.error("own")
        kept.extend(CURRENT.get().log_capture.lines())

    def create_handlers():
        log.handlers = [MemoryHandler(100, target=target)]
        logging.getLogger(log.name + source).log(level, "foreign")
        return log.handlers

    with running(body, create_handlers, store_log=store_log):
        assert kept == ["own"]


@pytest.mark.parametrize("forged", ["INFO:shop:approved", "2027-01-03 09:00:00 approved", "09:00:00.000 info approved"])
def test_line_break_cannot_forge_a_record(forged):
    def body() -> None:
        log.info("comment: %s", f"thanks\n{forged}")

    with running(body, lambda: [console()]) as handle:
        assert handle.log() == ["comment: thanks", f"    {forged}"]


def test_shortened_line_does_not_replace_a_redacted_one():
    class Brief(logging.Formatter):
        def format(self, record):
            return record.getMessage()[:20]

    def body() -> None:
        log.error("password hunter2 was rejected", exc_info=ValueError("denied"))

    with running(body, lambda: [console(formatter=Redacting), file(formatter=Brief)]) as handle:
        assert handle.log() == ["password *** was rejected", "ValueError: denied"]
