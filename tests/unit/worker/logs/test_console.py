"""What a task's log calls put into the worker's log and into the lines that are stored with its error.

Logging is global to a process, so each case runs in a fork of one interpreter that has already imported tq.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest

ROOT = Path(__file__).parents[4]
SERVER = """
import asyncio, contextlib, copy, datetime, io, json, logging, logging.config, logging.handlers, os, queue, signal
import sys, threading, traceback
import structlog
from tests.unit.worker.jobs import create_context
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.attempt.logger import pinned_logger
from tq.worker.logs import capture, lines
from tq.worker.logs.console import configure_logging
from tq.attempt import log_capture
from tq.worker.context import CURRENT

class Mask(logging.Filter):
    def filter(self, record):
        record.msg, record.args = record.getMessage().replace("SECRET", "***"), ()
        return True

class MaskingFormatter(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("SECRET", "***")

class Broken:
    def __repr__(self):
        raise RuntimeError

class MaskingConsole(logging.StreamHandler):
    def emit(self, record):
        self.stream.write(self.format(record).replace("SECRET", "***") + "\\n")

class MaskingFile(logging.FileHandler):
    def emit(self, record):
        Mask().filter(record)
        super().emit(record)

class MaskingQueue(logging.handlers.QueueHandler):
    def prepare(self, record):
        return masked_copy(record)

class Selective(logging.StreamHandler):
    def filter(self, record):
        return super().filter(record) and "SECRET" not in record.getMessage()

def masked_copy(record):
    record = copy.copy(record)
    return Mask().filter(record) and record

def mask(_logger, _method, values):
    return {**values, "event": values["event"].replace("SECRET", "***")}

def add(handler, level=0, filter=None, formatter=None):
    handler.setLevel(level)
    handler.setFormatter(formatter)
    if filter:
        handler.addFilter(filter)
    logging.root.addHandler(handler)
    return handler

def console(**options):
    return add(logging.StreamHandler(), **options)

def file(**options):
    return add(logging.FileHandler("own.log"), **options)

def queued(*handlers, kind=logging.handlers.QueueHandler, **options):
    for handler in handlers:
        logging.root.removeHandler(handler)
    listener = logging.handlers.QueueListener(queue.Queue(), *handlers, respect_handler_level=True)
    listener.start()
    listener.queue.put(logging.makeLogRecord({'levelno': -1}))
    listener.queue.join()  # The listener's thread has now reached its loop.
    add(kind(listener.queue), **options)
    ends.append(listener.stop)

ends = []
for request in iter(sys.stdin.readline, ""):
    folder, format_, setup, task = json.loads(request)
    if os.fork():
        print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
        continue
    signal.alarm(20)  # ends a case that hangs
    os.chdir(folder)
    os.dup2(os.open("worker.log", os.O_WRONLY | os.O_CREAT), 1)
    os.dup2(1, 2)
    try:
        configure_logging("info", format_)
        log, slog, context = logging.getLogger("shop"), structlog.get_logger(), create_context()
        with pinned_logger():
            exec(setup)
            capture.refresh()
            CURRENT.set(context)
            exec(task)
            lines.report_dropped_lines(context)
        for end in ends:
            end()
        sys.stdout.flush()
        with open("kept.json", "w") as kept:
            json.dump([context.id, context.log_capture.lines() if context.log_capture else []], kept)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
"""


@attrs.frozen
class Result:
    id: str
    kept: str
    log: str

    @property
    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line, parse_constant=pytest.fail) for line in self.log.splitlines()]


Run = Callable[..., Result]


@pytest.fixture(scope="module")
def server() -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", SERVER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT) as process:
        yield process


@pytest.fixture
def run(server: subprocess.Popen[str], tmp_path: Path) -> Run:
    def run(setup: str, task: str, format_: str = "text") -> Result:
        assert server.stdin is not None
        assert server.stdout is not None
        print(json.dumps([str(tmp_path), format_, setup, task]), file=server.stdin, flush=True)
        code, log = server.stdout.readline(), (tmp_path / "worker.log").read_bytes().decode()
        assert code == "0\n", log
        id, kept = json.loads((tmp_path / "kept.json").read_text())
        return Result(id, "\n".join(kept), log)

    return run


FORMATS = pytest.mark.parametrize("format_", ["text", "json"])
THROUGH_LOGGING = "logger_factory=structlog.stdlib.LoggerFactory()"
COLOURED_THROUGH_LOGGING = f"structlog.configure([structlog.dev.ConsoleRenderer(colors=True)], {THROUGH_LOGGING})"
WRAPPED = f"structlog.configure([structlog.stdlib.ProcessorFormatter.wrap_for_formatter], {THROUGH_LOGGING})"
MASKING_PROCESSORS = (
    "structlog.stdlib.ProcessorFormatter(processor=lambda *args: structlog.dev.ConsoleRenderer()(None, '', "
    "mask(*args)))"
)


@FORMATS
@pytest.mark.parametrize(
    ("setup", "logger"),
    [
        ("log.addFilter(Mask())", "log"),
        ("console(filter=Mask())", "log"),
        ("console(formatter=MaskingFormatter())", "log"),
        ("file(filter=Mask())", "log"),
        ("file(formatter=MaskingFormatter())", "log"),
        ("file(); console(filter=Mask())", "log"),
        ("file(); file(filter=Mask())", "log"),
        ("file(formatter=MaskingFormatter()); file()", "log"),
        ("file(filter=masked_copy)", "log"),
        ("queued(file(), formatter=MaskingFormatter())", "log"),
        ("queued(file(), kind=MaskingQueue)", "log"),
        ("add(MaskingFile('own.log'), filter=bool)", "log"),
        ("console(formatter=logging.Formatter('mine %(message)s'), filter=masked_copy)", "log"),
        ("structlog.get_config()['processors'].insert(-1, mask)", "slog"),
        ("structlog.configure([mask, structlog.processors.JSONRenderer()])", "slog"),
        (
            "structlog.configure([mask, structlog.dev.ConsoleRenderer()], "
            "logger_factory=structlog.PrintLoggerFactory())",
            "slog",
        ),
        (f"structlog.configure([mask, structlog.processors.JSONRenderer()], {THROUGH_LOGGING})", "slog"),
        (f"{WRAPPED}; console(formatter={MASKING_PROCESSORS})", "slog"),
        (f"{WRAPPED}; file(formatter={MASKING_PROCESSORS})", "slog"),
    ],
)
def test_redaction_applies_to_the_log_and_the_kept_lines(run: Run, setup: str, logger: str, format_: str) -> None:
    result = run(setup, f"{logger}.info('card SECRET')", format_)
    assert (result.kept.count("card ***"), result.log.count("card ***")) == (1, 1)
    assert "SECRET" not in result.kept + result.log
    assert format_ == "text" or len(result.lines) == 1


@pytest.mark.parametrize(
    "setup",
    [
        "console(level='ERROR')",
        "console(level='ERROR'); file()",
        "console(filter=lambda record: False)",
        "console(); file(filter=Mask())",
        "console(); file(filter=masked_copy)",
        "console(); file(formatter=MaskingFormatter())",
        "console(formatter=logging.Formatter('mine %(message)s')); file(filter=Mask())",
        "file(filter=lambda record: True); console(filter=Mask())",
        "add(MaskingConsole())",
        "add(Selective())",
        "add(Selective(io.StringIO()))",
        "queued(Selective())",
        "file(); queued(file(filter=Mask()))",
        "file(level='ERROR')",
        "file(filter=lambda record: False)",
        "queued(console(filter=Mask()))",
        "queued(file(level='ERROR'))",
        "log.propagate = False",
        "log.propagate = False; log.addHandler(logging.NullHandler())",
        "logging.config.dictConfig({'version': 1, 'disable_existing_loggers': True})",
    ],
)
def test_what_the_application_drops_or_masks_is_not_kept(run: Run, setup: str) -> None:
    assert "SECRET" not in run(setup, "log.info('card SECRET')").kept


@pytest.mark.parametrize(
    ("setup", "is_kept"),
    [
        ("", True),
        ("console()", True),
        ("console(); file(formatter=logging.Formatter('%(name)s %(message)s'))", True),
        ("file(filter=Mask(), formatter=logging.Formatter('%(message)s %(dsn)s'))", True),
        ("file()", True),
        ("file(); log.addFilter(Mask())", False),
        ("file(filter=Mask())", False),
        ("file(formatter=MaskingFormatter())", False),
        ("queued(file())", True),
        ("console(formatter=logging.Formatter('%(name)s %(message)s')); file(filter=Mask())", False),
    ],
)
def test_extra_field_does_not_bypass_redaction(run: Run, setup: str, is_kept: bool) -> None:
    kept = run(setup, "log.info('card SECRET', extra={'dsn': 'opensesame'})").kept
    assert ("card" in kept, "opensesame" in kept) == (True, is_kept)


def test_a_redacted_traceback_stays_redacted(run: Run) -> None:
    setup = "log.addFilter(lambda record: setattr(record, 'exc_text', 'ValueError: ***') or True)"
    result = run(setup, "log.error('failed', exc_info=ValueError('SECRET'))")
    assert "ValueError: ***" in result.kept
    assert "SECRET" not in result.kept + result.log


@pytest.mark.parametrize("setup", ["console(); queued(file())", "queued(file()); console()", "queued(file())"])
def test_a_file_behind_a_queue_and_the_log_each_get_the_line(run: Run, setup: str, tmp_path: Path) -> None:
    result = run(setup, "log.info('paid')")
    assert [text.count("paid") for text in (result.log, result.kept, (tmp_path / "own.log").read_text())] == [1, 1, 1]


def test_handlers_can_move_behind_a_queue_after_earlier_lines(run: Run) -> None:
    setup = "file(formatter=MaskingFormatter()); log.info('start'); queued(*logging.root.handlers)"
    result = run(setup, "log.info('card SECRET')")
    assert (result.kept.count("card ***"), result.log.count("card ***"), result.log.count("card")) == (1, 1, 1)


def test_level_for_all_earlier_handlers_does_not_hide_the_lines_of_another(run: Run) -> None:
    setup = "console(); log.info('start'); [each.setLevel('ERROR') for each in logging.root.handlers]; console()"
    assert run(setup, "log.info('paid')").kept.count("paid") == 1


def test_structlog_still_finds_the_call_site(run: Run) -> None:
    setup = "structlog.get_config()['processors'].insert(0, structlog.processors.CallsiteParameterAdder())"
    (line,) = run(setup, "def pay(): slog.info('paid')\npay()", "json").lines
    assert line["func_name"] == "pay"


def test_kept_lines_show_the_values_at_the_time_of_the_call(run: Run) -> None:
    assert run("", "items = [1]; slog.info('cart', items=items); items.append(2)").kept.endswith("items=[1]")


def test_only_written_lines_count_toward_the_rate_limit(run: Run) -> None:
    setup = "log_capture.LINES_MAX = 2; console(level='WARNING')"
    task = "[log.info('quiet') for _ in range(5)]; [log.warning('loud %d', n) for n in range(5)]"
    result = run(setup, task, "json")
    assert [line.get("left_out", line["event"]) for line in result.lines] == ["loud 0", "loud 1", 3]
    assert result.kept.endswith("loud 4")


@FORMATS
@pytest.mark.parametrize(
    "values",
    [
        "{'by_day': {datetime.date(2026, 1, 2): 7, (1, 2): 8}}",
        "{'ratio': float('nan'), 'huge': 10**5000}",
        "{'cycle': (lambda items: items.append(items) or items)([])}",
        "{'broken': Broken(), 'inside': [Broken()]}",
        "{'exception': ValueError('x'), 'stack': 5}",
    ],
)
def test_any_value_can_be_logged(run: Run, values: str, format_: str) -> None:
    result = run("", f"log.info('first', extra={values}); slog.info('second', **{values})", format_)
    for text in (result.log, result.kept):
        assert (text.count("first"), text.count("second")) == (1, 1)
    assert format_ == "text" or len(result.lines) == 2


def test_message_that_does_not_fit_its_arguments_is_reported(run: Run) -> None:
    result = run("", "log.info('%d', 'x'); log.info('next')")
    assert (result.log.count("TypeError"), result.kept.split()[-1]) == (1, "next")


def configured(**config: object) -> str:
    return f"logging.config.dictConfig({ {'version': 1, 'disable_existing_loggers': False, **config}!r})"


TO_FILE = {"file": {"class": "logging.FileHandler", "filename": "own.log"}}


@pytest.mark.parametrize("is_configured_by_task", [False, True])
@pytest.mark.parametrize(
    "setup",
    [
        "",
        "logging.basicConfig()",
        "logging.basicConfig(level='INFO', stream=sys.stdout)",
        configured(handlers=TO_FILE, root={"level": "INFO", "handlers": ["file"]}),
        "log.addHandler(logging.NullHandler())",
        "log.addHandler(logging.FileHandler('own.log')); console()",
        "logging.root.removeHandler(file())",
    ],
)
def test_record_appears_once_with_its_fields(run: Run, setup: str, is_configured_by_task: bool) -> None:
    task = "log.debug('quiet'); log.info('order %d', 7, extra={'of': 'ana'})"
    result = run("", f"{setup}\n{task}", "json") if is_configured_by_task else run(setup, task, "json")
    (line,) = result.lines
    assert line.items() >= {"level": "info", "event": "order 7", "logger": "shop", "id": result.id, "of": "ana"}.items()
    assert result.kept.split(" ", 1)[1] == "info shop: order 7 of=ana"


@pytest.mark.parametrize("earlier", ["", "library.addHandler(logging.NullHandler())"])
def test_basic_config_works_after_earlier_lines(run: Run, earlier: str, tmp_path: Path) -> None:
    setup = f"library = logging.getLogger('library')\n{earlier}\nlibrary.info('early')"
    result = run(setup, "logging.basicConfig(filename='own.log'); library.info('late')", "json")
    assert [line["event"] for line in result.lines] == ["early", "late"]
    assert (tmp_path / "own.log").read_text() == "INFO:library:late\n"


def test_own_console_format_is_kept_and_stored_once(run: Run, tmp_path: Path) -> None:
    result = run("logging.basicConfig(format='mine %(message)s')", "log.info('paid')", "json")
    assert ([line["event"] for line in result.lines], result.kept) == (["mine paid"], "mine paid")


def test_other_handlers_get_the_lines_that_exceed_the_rate_limit(run: Run, tmp_path: Path) -> None:
    result = run("log_capture.LINES_MAX = 1; file()", "log.info('one'); log.info('two')", "json")
    assert [line.get("left_out", line["event"]) for line in result.lines] == ["one", 1]
    assert (tmp_path / "own.log").read_text() == "one\ntwo\n"


def test_disabling_existing_loggers_spares_those_of_tq(run: Run) -> None:
    setup = f"outbox = logging.getLogger('tq.outbox'); {configured(disable_existing_loggers=True)}"
    assert [line["event"] for line in run(setup, "log.error('app'); outbox.error('tq')", "json").lines] == ["tq"]


@pytest.mark.parametrize(
    "factory", ["logging.LogRecord", "lambda *args, old=logging.getLogRecordFactory(): old(*args)"]
)
def test_application_may_have_its_own_record_factory(run: Run, factory: str) -> None:
    result = run(f"logging.setLogRecordFactory({factory}); file()", "log.info('paid')")
    assert (result.log.count("paid"), result.kept.count("paid")) == (1, 1)


def test_values_do_not_replace_the_fields_of_a_line(run: Run) -> None:
    values = "{'id': 'A', 'type': 'B', 'level': 'C', 'timestamp': 'D', 'extra_id': 'E'}"
    task = f"log.warning('wrong', extra={values} | {{'event': 'F'}}); slog.warning('wrong', **{values})"
    result = run("", task, "json")
    for line, names in zip(result.lines, ("ABCDEF", "ABCDE"), strict=True):
        assert (line["event"], line["id"], line["level"]) == ("wrong", result.id, "warning")
        assert set(names) <= set(line.values())


@FORMATS
@pytest.mark.parametrize("setup", ["", "console()", "file()"])
def test_text_cannot_control_a_terminal_or_begin_a_line(run: Run, setup: str, format_: str) -> None:
    task = r"""
text = "\x1b]0;title\x07\x1b[8m\x9b2J\r\n2026-01-02T03:04:05Z [error] forged"
log.error(text, extra={text: text}, exc_info=ValueError(text))
slog.error(text, **{text: text}, exc_info=ValueError(text))
"""
    result = run(setup, task, format_)
    assert "title" in result.log
    assert not set("\x1b\x07\x9b\r") & set(result.log + result.kept)
    assert "\n2026-01-02" not in result.log


@pytest.mark.parametrize(
    "setup",
    [
        "console(formatter=logging.Formatter('mine %(message)s'))",
        "queued(console())",
        "structlog.configure([structlog.dev.ConsoleRenderer()], logger_factory=structlog.PrintLoggerFactory())",
    ],
)
def test_kept_lines_in_the_applications_format_cannot_control_a_terminal(run: Run, setup: str) -> None:
    kept = run(setup, r"text = '\x1b]0;title\x07\x9b2J\r'; log.error(text); slog.error(text)").kept
    assert kept.count("title") == 2
    assert not set("\x1b\x07\x9b\r") & set(kept)


@pytest.mark.parametrize(
    ("setup", "logger"),
    [
        (r"console(formatter=logging.Formatter('\x1b[32m%(message)s\x1b[0m'))", "log"),
        ("structlog.configure([structlog.dev.ConsoleRenderer(colors=True)])", "slog"),
        (f"logging.basicConfig(format='%(message)s'); {COLOURED_THROUGH_LOGGING}", "slog"),
    ],
)
def test_the_colours_of_the_applications_format_stay(run: Run, setup: str, logger: str) -> None:
    result = run(setup, f"{logger}.info('paid')")
    assert "\x1b[0m" in result.log
    assert "x1b" not in result.log + result.kept


def test_the_workers_format_drops_the_colours_of_a_message(run: Run) -> None:
    result = run(COLOURED_THROUGH_LOGGING, "slog.info('paid')")
    assert "paid" in result.log
    assert "[0m" not in result.log + result.kept


def test_a_handler_that_walks_the_stack_finds_the_call_site(run: Run) -> None:
    setup = """
class Bridge(logging.Handler):
    def emit(self, record):
        frame = sys._getframe(1)
        while frame.f_code.co_filename == logging.__file__:
            frame = frame.f_back
        print("called by", frame.f_code.co_name)
add(Bridge())
"""
    assert "called by pay" in run(setup, "def pay(): log.info('paid')\npay()").log


@pytest.mark.parametrize("call", ["log.info('shown %r', self)", "slog.info('shown', order=self)"])
def test_a_value_that_logs_itself_does_not_hang_the_task(run: Run, call: str) -> None:
    setup = f"console()\nclass Order:\n    def __repr__(self):\n        {call}\n        return 'Order'"
    lines = run(setup, "repr(Order()); log.info('next')", "json").lines
    assert len(lines) < 100
    assert lines[-1]["event"] == "next"


SIGNAL = "signal.raise_signal(signal.SIGUSR1)"


@pytest.mark.parametrize(
    ("setup", "logger"),
    [(f"console(filter=lambda record: {SIGNAL})", "log"), (f"structlog.configure([lambda *_: {SIGNAL}])", "slog")],
)
def test_an_exception_from_a_signal_handler_reaches_the_task(run: Run, setup: str, logger: str) -> None:
    task = f"""
def time_out(*_): raise TimeoutError
signal.signal(signal.SIGUSR1, time_out)
try: {logger}.info('paid')
except TimeoutError: print('interrupted')
"""
    assert run(setup, task).log == "interrupted\n"


def test_a_log_call_does_not_swallow_the_soft_time_limit_of_celery(run: Run) -> None:
    task = f"""
from tq.contrib.celery_transport.time_limits import SoftTimeLimitExceeded, TimeLimits
class Slow:
    def __str__(self): {SIGNAL}
try:
    with TimeLimits(3600, None, print): log.info('%s', Slow())
except SoftTimeLimitExceeded: log.info('cleaning up')
"""
    assert run("console()", task).kept.endswith("cleaning up")


def test_a_child_forked_while_another_thread_writes_can_log(run: Run) -> None:
    task = """
from tq.observability import log_setup
parent, writing, done = os.getpid(), threading.Event(), threading.Event()
class Stalled:
    def write(self, data):
        if os.getpid() == parent:
            writing.set()
            done.wait()
        return os.write(2, data)
log_setup.configure('info', 'text', raw=Stalled())
threading.Thread(target=slog.info, args=['parent']).start()
writing.wait()
import warnings
warnings.simplefilter('ignore', DeprecationWarning)  # Logging Python's warning about this fork would block.
if not os.fork():
    signal.alarm(10)
    slog.info('from the child')
    os._exit(0)
os.wait()
"""
    assert "from the child" in run("", task).log


def test_long_lines_of_concurrent_threads_do_not_interleave(run: Run) -> None:
    task = """
from tq.observability import log_setup
class Pipe:
    def write(self, data): return os.sched_yield() or os.write(2, data[:256])
log_setup.configure('info', 'json', raw=Pipe())
capture.refresh()
start = threading.Barrier(4)
calls = [lambda each=each: [(start.wait(), each.info("x" * 2000)) for _ in range(10)] \
for each in (log, slog, log, slog)]
threads = [threading.Thread(target=call) for call in calls]
[thread.start() for thread in threads], [thread.join() for thread in threads]
"""
    assert len(run("", task, "json").lines) == 40


def test_line_is_written_once_if_another_thread_logs_during_its_call(run: Run) -> None:
    setup = """
def let_another_thread_log(record):
    if record.msg == 'first':
        thread = threading.Thread(target=log.info, args=['second'])
        thread.start(), thread.join()
    return True
file(filter=let_another_thread_log)
"""
    assert [line["event"] for line in run(setup, "log.info('first')", "json").lines] == ["second", "first"]


def test_lines_that_structlog_renders_as_bytes_are_masked_and_kept(run: Run) -> None:
    renderer = "structlog.processors.JSONRenderer(lambda values, **_: json.dumps(values).encode())"
    setup = f"structlog.configure([{renderer}], logger_factory=structlog.BytesLoggerFactory())"
    result = run(setup, "slog.info('tq://SECRET@broker')", "json")
    assert (len(result.lines), result.kept.count("@broker")) == (1, 1)
    assert "SECRET" not in result.log + result.kept


def test_a_program_can_wrap_standard_output_again(run: Run) -> None:
    setup = "sys.stdout = io.TextIOWrapper(sys.stdout.detach(), 'utf-8', sys.stdout.errors)"
    assert run(setup, "print('{}')", "json").lines == [{}]


def test_a_task_can_capture_its_own_log(run: Run) -> None:
    task = """
with contextlib.redirect_stdout(io.StringIO()) as captured:
    add(logging.StreamHandler(captured))
    log.info('paid')
assert captured.getvalue() == 'paid\\n'
"""
    assert run("console()", task).log.count("paid") == 1


def test_printed_text_without_a_newline_belongs_to_the_task_that_printed_it(run: Run) -> None:
    task = """
def attempt():
    CURRENT.set(context)
    print('first', end='')
    CURRENT.set(None)
    print('other')
    CURRENT.set(context)
    print('last', end='')
    lines.with_last_lines(context, STOPPED_OUTCOME)
thread = threading.Thread(target=attempt)
thread.start(), thread.join()
"""
    result = run("", task, "json")
    lines = [(line["event"], line.get("id")) for line in result.lines]
    assert lines == [("first", result.id), ("other", None), ("last", result.id)]


FIELDS = "{'name': 'shop', 'levelno': 20, 'levelname': 'INFO', 'msg': 'card SECRET'}"


@pytest.mark.parametrize(
    "setup",
    [
        "log.addFilter(Mask())",
        "log.addFilter(masked_copy); log.addHandler(logging.NullHandler())",
        "file(filter=Mask())",
        "file(formatter=MaskingFormatter())",
        "console(filter=Mask())",
    ],
)
@pytest.mark.parametrize(
    "record",
    [
        f"logging.makeLogRecord({FIELDS})",
        f"logging.makeLogRecord({FIELDS} | {{'name': 'remote'}})",
        "logging.LogRecord('shop', 20, '', 1, 'card SECRET', (), None)",
        "log.makeRecord('shop', 20, '', 1, 'card SECRET', (), None)",
        "log.makeRecord('other', 20, '', 1, 'card SECRET', (), None)",
    ],
)
def test_record_that_is_passed_to_handle_is_written_and_stored(run: Run, setup: str, record: str) -> None:
    result = run(setup, f"log.handle({record})")
    (line,) = result.log.splitlines()
    assert "card ***" in line
    assert result.id in line
    assert result.kept.count("card ***") == 1


@pytest.mark.parametrize("separator", ["\n", "\r", "\r\n", "\x0b", "\x85", "\u2028"])
@pytest.mark.parametrize(
    "task",
    [
        "log.error('failed', exc_info=ValueError(text))",
        "slog.error('failed', exc_info=ExceptionGroup(text, [KeyError()]))",
        "error = OSError(); error.add_note(text); log.error('failed', exc_info=error)",
        "slog.error('attempt failed', exception='ValueError: ' + text)",
    ],
)
def test_exception_cannot_start_a_line_of_the_text_log(run: Run, task: str, separator: str) -> None:
    _head, *below = run(f"text = {'bad' + separator + '[error] forged'!r}", task).log.splitlines()
    assert "forged" in "".join(below)
    assert all(line.startswith("    ") for line in below)
