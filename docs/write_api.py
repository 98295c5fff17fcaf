"""Write docs/api.md from signatures and docstrings: ``python docs/write_api.py``.

What stands above the mark is written by hand. A test compares the page with the code, and ``TOPICS`` with what users
import from ``tq`` and ``tq.testing``.
"""

from __future__ import annotations

import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from tq import TqError

PAGE = Path(__file__).parent / "api.md"
MARK = "<!-- From here on: python docs/write_api.py -->\n"
TOPICS = {
    "Tasks": """App Task AsyncTask BoundTask TaskHandle as_completed tq.app.options.Options tq.app.options.TaskOptions
        tq.app.crons.CronOptions tq.app.promise.Promise tq.app.promise.PromiseOptions Retry Priority Unique Debounce After
        Codec JsonCodec""",
    "Workflows": "group Workflow Group WorkflowHandle GroupHandle",
    "Handlers": """current Context step sleep resource Fatal RetryAfter Snooze Stopped Middleware Outcome
        tq.worker.attempts.inputs.Parent tq.worker.attempts.own_group.OwnGroup tq.worker.handlers.Handlers""",
    "Clients": """Client AsyncClient tq.client.filters.Filters tq.client.filters.EventFilters ClientMiddleware Events
        AsyncEvents Session AsyncSession""",
    "What clients send": "TaskSpec GroupSpec CronSpec",
    "What clients return": """Submitted TaskInfo tq.client.celery_tasks.CeleryTask Attempt tq.client.models.Progress Page
        Explanation tq.client.step_verbs.StepPage tq.client.step_verbs.StepInfo
        tq.client.streams.StreamPage tq.client.streams.Part TaskEvent Changed Job
        tq.client.models.DryRun GroupInfo CronInfo QueueInfo
        tq.client.models.QueueSettings tq.client.models.QueuePause WorkerInfo Grant Beat CancelRequest
        tq.client.models.FailureGroup tq.client.models.History tq.client.models.RunTimes tq.client.models.Heard
        tq.client.key_verbs.KeyInfo tq.client.key_verbs.Visitor tq.client.key_verbs.Change""",
    "Errors": """TqError RemoteError TaskFailed TaskCancelled TaskExpired TaskSkipped WaitTimeout InvalidRequest
        PayloadTooLarge Conflict NotFound InvalidState Unsupported BatchRefused NotDone QueueFull DiskFull Backpressure
        RateLimited BrokerUnavailable NotLeader Unauthenticated PermissionDenied SessionLost StaleFence ResourceFailed
        NotInHandler ProtocolError""",
    "Tests": """tq.testing.inline tq.testing.memory_broker tq.testing.cluster tq.testing.crash_at_each_step tq.testing.Inline tq.testing.MemoryBroker
        tq.testing.Cluster tq.testing.Worker""",
    "Other libraries": """tq.contrib.django.options tq.contrib.django.on_commit tq.contrib.django.Connections tq.contrib.django.relay
        tq.contrib.outbox.outbox tq.contrib.outbox.Relay tq.contrib.outbox.create_tables tq.contrib.outbox.statements
        tq.contrib.fastapi.lifespan tq.contrib.fastapi.add_error_handlers tq.contrib.opentelemetry.TracingClient
        tq.contrib.opentelemetry.TracingWorker tq.contrib.sentry.SentryWorker tq.contrib.logging.TaskFilter
        tq.contrib.logging.add_task""",
}
"""Names of ``tq``, or with their module, in the order of the page."""
MADE_BY_TQ = """Task AsyncTask BoundTask TaskHandle Workflow Group WorkflowHandle GroupHandle Context Events AsyncEvents
    Session AsyncSession Promise Inline MemoryBroker Cluster Worker Priority Codec Stopped OwnGroup"""
"""Users call no constructor of these."""
FOR_TQ = {
    "App": ["ask", "begin_anew", "cron_plans", "decode"],
    "BoundTask": ["call", "check", "decode"],
    "TaskHandle": ["aresult_here", "definition", "result_here", "submitted_as"],
    "Workflow": ["app", "asubmit_as", "asubmit_by", "known_as", "last", "submit_as", "submit_by"],
    "GroupHandle": ["blaming_member"],
    "Context": ["aside", "cancel", "remembering", "wait_by", "word"],
    "Promise": ["encoded", "question"],
    "Handlers": ["add", "get"],
    "GroupSpec": ["row"],
    "JsonCodec": ["check"],
    "Worker": ["close", "could_take", "has_leases"],
    "Connections": ["before", "after", "around"],
    "TracingClient": ["before_submit", "after_submit", "around"],
    "TracingWorker": ["around", "around_async"],
}
"""Members that other parts of tq use."""
HIDDEN = ("self", "clock", "random")
"""Parameters: the last two are for tests of tq."""
COLUMNS = 100
LISTED = re.compile(r"^(Args|Attributes|Returns|Raises):\n((?:    .*\n?|\n(?=    ))+)", re.MULTILINE)


def renewed(page: str) -> str:
    return f"{page.partition(MARK)[0]}{MARK}\n{generated()}"


def generated() -> str:
    lines: list[str] = []
    shown: dict[tuple[str, str], str] = {}
    for topic, names in TOPICS.items():
        entries, errors = [], []
        for path in names.split():
            module, _, name = path.rpartition(".")
            thing = getattr(import_module(module or "tq"), name)
            if isinstance(thing, type) and issubclass(thing, TqError) and thing is not TqError:
                errors.append(f"| `{name}` | `{thing.code}` | {' '.join(_text(thing, thing.__doc__).split())} |")
            else:
                entries += [f"### {name}\n", *([f"In `{module}`.\n"] if module else []), *_entry(name, thing, shown)]
        table = ["| error | code | |", "|---|---|---|", *errors, ""] if errors else []
        lines += [f"## {topic}\n", *table, *entries]
    return "\n".join(lines)


def _entry(name: str, thing: Any, shown: dict[tuple[str, str], str]) -> Iterator[str]:
    """``shown``: members by name and docstring, with the class that had them first."""
    if name not in MADE_BY_TQ.split() and not hasattr(thing, "__total__"):  # not a TypedDict
        yield _signature(name, thing)
    yield f"{_text(thing, inspect.getdoc(thing))}\n"
    values, methods = [], []
    elsewhere: dict[str, list[str]] = {}
    for member_name, member in _members(thing):
        doc = inspect.getdoc(member) or ""
        first = shown.setdefault((member_name, doc), name)
        if first != name:
            elsewhere.setdefault(first, []).append(f"`{member_name}`")
        elif isinstance(member, property):
            values.append(f"- `{member_name}`: {' '.join(_text(member, doc).split())}")
        else:
            function = getattr(thing, member_name)
            methods += [f"#### {name}.{member_name}\n", _signature(member_name, function), f"{_text(function, doc)}\n"]
    if values:
        yield "\n".join(["Properties:\n", *values, ""])
    for first, names in elsewhere.items():
        yield f"As [{first}](#{first.lower()}): {', '.join(names)}.\n"
    yield from methods


def _members(thing: Any) -> Iterator[tuple[str, Any]]:
    """Methods and properties with a docstring, as they stand in the code; of ``a = b = ...`` the first one."""
    bases = [base for base in getattr(thing, "__mro__", ()) if base.__module__.startswith("tq.")]
    known = {name for base in bases for name in FOR_TQ.get(base.__name__, ())}
    for name, member in ((name, member) for base in bases for name, member in vars(base).items()):
        if name.startswith("_") or name in known or not (callable(member) or hasattr(member, "__get__")):
            continue
        if member not in known and getattr(member, "__doc__", None) and not inspect.ismemberdescriptor(member):
            yield name, member
        known |= {name, member}


def _signature(name: str, thing: Any) -> str:
    """Lines are broken between parameters alone: the spaces within them are no spaces until then."""
    made = (base for base in getattr(thing, "__mro__", ()) if "__init__" in vars(base))
    names = vars(sys.modules[next(made, inspect.unwrap(thing)).__module__])
    signature = inspect.signature(thing)
    parameters = [
        each.replace(annotation=_type(each.annotation, names), default=_default(each.default))
        for each in signature.parameters.values()
        if each.name not in HIDDEN
    ]
    result = signature.empty if isinstance(thing, type) else _type(signature.return_annotation, names)
    text = f"{name}{signature.replace(parameters=parameters, return_annotation=result)}"
    text = re.sub(r"(?<=:) | (?=[=-])|(?<==) |(?<=->) ", "\0", text)
    lines = textwrap.wrap(text, COLUMNS, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False)
    return "\n".join(["```python", *lines, "```\n"]).replace("\0", " ")


class _Code(str):
    """Shown without quotes."""

    def __repr__(self) -> str:
        return str(self).replace(" ", "\0")


def _type(annotation: Any, names: dict[str, Any]) -> Any:
    """Without what says nothing to a reader; a short name for several types is replaced by them."""
    text = annotation if isinstance(annotation, str) else getattr(annotation, "__name__", str(annotation))
    if annotation is inspect.Parameter.empty or text.startswith("P."):
        return inspect.Parameter.empty
    text = re.sub(r"Unpack\[(\w+)\]", r"\1", text.replace("ListOf[", "list[").replace(" | Unset", ""))
    return _Code(re.sub(r"(?<!\.)\b[A-Z]\w+\b", lambda found: _meant(found[0], names.get(found[0])), text))


def _meant(name: str, value: Any) -> str:
    if value is None or isinstance(value, type) or not re.search(r"[\[|]", str(value)):
        return name
    text = re.sub(
        r"\b(?:typing|collections\.abc|uuid|datetime|tq(?:\.\w+)*)\.(?=[A-Z])|datetime\.(?=datetime)", "", str(value)
    )
    return text if len(text) < COLUMNS // 2 else name


def _default(value: Any) -> Any:
    """``...`` for what a program cannot write."""
    is_plain = value is inspect.Parameter.empty or isinstance(value, (str, bytes, int, float, tuple, type(None)))
    return value if is_plain else _Code("...")


def _text(thing: Any, doc: str | None) -> str:
    """A docstring in Markdown. What it says of parameters and attributes, or of errors, becomes a list."""
    names = set(getattr(thing, "__annotations__", ()))
    with suppress(TypeError, ValueError):  # what has no signature
        names |= set(inspect.signature(thing).parameters)
    known = _beginning("|".join(sorted(names)) or "(?!)")
    parts: list[str] = []
    rest = inspect.cleandoc(doc or "")
    while found := LISTED.search(rest):
        parts += re.split(r"\n{2,}", rest[: found.start()].strip())
        words, rest = textwrap.dedent(found[2]).strip(), rest[found.end() :]
        match found[1]:
            case "Returns":
                parts.append(f"Returns: {words}")
            case "Raises":
                parts.append(f"Raises:\n\n{_list(words, _beginning('[A-Z][A-Za-z]+'))}")
            case _:
                parts.append(_list(words, known if known.match(words) else _beginning(r"[\w ()]+")))
    parts += re.split(r"\n{2,}", rest.strip())
    parts = [_list(part, known) if known.match(part) else known.sub(_named, part) for part in parts if part]
    return "\n\n".join(parts).replace("``", "`")


def _beginning(name: str) -> re.Pattern[str]:
    """``name:`` or ``name, name:`` where a line or a sentence begins."""
    return re.compile(rf"(?:^|(?<=[.;] ))((?:{name})(?:,\s+(?:{name}))*): ", re.MULTILINE)


def _list(text: str, names: re.Pattern[str]) -> str:
    parts = names.split(text)[1:]
    return "\n".join(
        f"- {_code(name)}: {' '.join(words.split()).rstrip(';')}"
        for name, words in zip(parts[::2], parts[1::2], strict=True)
    )


def _named(found: re.Match[str]) -> str:
    return f"{_code(found[1])}: "


def _code(names: str) -> str:
    return ", ".join(f"`{name}`" for name in re.split(r",\s+", names))


if __name__ == "__main__":
    PAGE.write_text(renewed(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
