"""Versions of one small app, and the changes between them that a deploy can make."""

import zlib
from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Any

from tq import App, Finished, JsonCodec, Retry, sleep, step

VALUES = {"slots": {"concurrency": 2}, "quota": {"quota": "100/30d"}, "rate": {"rate": "1/s"}}


@dataclass(frozen=True)
class Version:
    """What the code declares.

    A limit is written as its name, which starts with a key of ``VALUES``. The suffix ``/tenant`` gives it a key.
    """

    limits: str = ""
    step_limits: str = ""
    hook_limits: str = ""
    unused_limits: str = ""
    values: dict[str, dict[str, Any]] = field(default_factory=dict)
    hook: str | None = None
    hook_queue: str = "hooks"
    hook_states: tuple[str, ...] | None = None
    batch: int | None = None
    is_durable: bool = True
    codec: Any = None
    options: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Change:
    """Two versions. A change that ``moves_queue`` needs the documented procedure of serving both queues."""

    old: Version
    new: Version
    moves_queue: bool = False
    is_reversible: bool = True  # Otherwise the old version blocks the backlog on purpose.


class Zipped:
    """A codec that reads compressed and plain JSON, and writes one of them."""

    def __init__(self, *, compresses: bool) -> None:
        self.json, self.compresses = JsonCodec(), compresses

    def encode(self, value, hint):
        content_type, data = self.json.encode(value, hint)
        return (f"{content_type}+zlib", zlib.compress(data)) if self.compresses else (content_type, data)

    def decode(self, data, content_type, hint):
        data = zlib.decompress(data) if content_type.endswith("+zlib") else data
        return self.json.decode(data, content_type.removesuffix("+zlib"), hint)


def build(version: Version, hooked: Counter[str]) -> Any:
    """Return the task of a new app with these declarations. Its hook counts its calls by task ID."""
    app = App(codec=version.codec)

    def limits(text: str) -> list[Any]:
        listed = []
        for name, _, key in [word.partition("/") for word in text.split()]:
            limit = app.limit(name, **version.values.get(name, VALUES[name.split(".")[0]]))
            listed.append(limit.per(lambda item: item) if key else limit)
        return listed

    @step(name="read", limits=limits(version.step_limits))
    def read(item: str) -> str:
        return item

    def job(item: str) -> str:
        if version.is_durable:
            sleep(30)
            return read(item)
        return item

    def batch(items: list[str]) -> list[str]:
        return items

    def hook(task: Finished[str], item: str) -> None:
        hooked[task.id] += 1

    @app.task(name="upload")
    def upload(item: str) -> str:
        return item

    limits(version.unused_limits)
    options = {"name": "job", "limits": limits(version.limits), **version.options}
    if version.batch:
        task = app.batch_task(size=version.batch, **options)(batch)
    else:
        task = (app.durable_task if version.is_durable else app.task)(**options)(job)
    if version.hook:
        hook_options = {"name": version.hook, "queue": version.hook_queue, "states": version.hook_states}
        app.on_finished(task, limits=limits(version.hook_limits), **hook_options)(hook)
    return task


def change(base: Version, *, moves_queue: bool = False, is_reversible: bool = True, **changes: Any) -> Change:
    return Change(base, replace(base, **changes), moves_queue, is_reversible)


TENANT = Version("quota/tenant", "slots/tenant")
FULL = Version("quota/tenant slots/tenant rate.a rate.b rate.c rate.d")
RENAMED = "quota.2/tenant slots.2/tenant rate.e rate.f rate.g rate.h"
USED_UP = Version("quota", values={"quota": {"quota": "1/30d"}})
HOOKED = Version(hook="notify")
PLAIN, BATCHED = Version(is_durable=False), Version("rate", batch=4)
PUBLISHED = Version(options={"queue": "a", "timeout": 600})

CHANGES = {
    "add a limit": change(Version(), limits="quota/tenant slots"),
    "add a step's limit": change(Version(), step_limits="slots"),
    "change a limit's value": change(TENANT, values={"slots": {"concurrency": 1}}),
    "raise a used quota": change(USED_UP, values={}, is_reversible=False),
    "count tasks": change(TENANT, values={"quota": {"quota": "100/30d", "once": True}}),
    "rename a limit": change(TENANT, limits="quota.2/tenant"),
    "rename a step's limit": change(TENANT, step_limits="slots.2/tenant"),
    "rename all six limits": change(FULL, limits=RENAMED),
    "replace six limits that stay declared": change(FULL, limits=RENAMED, unused_limits=FULL.limits),
    "move a limit to a step": change(Version("slots"), limits="", step_limits="slots"),
    "move a limit to the task": change(Version("", "slots/tenant"), limits="slots/tenant", step_limits=""),
    "add per": change(Version("slots"), limits="slots/tenant"),
    "remove per": change(TENANT, limits="quota", step_limits="slots/tenant rate/tenant"),
    "remove the limits": change(TENANT, limits="", step_limits=""),
    "remove a used quota": change(USED_UP, limits="", is_reversible=False),
    "replace a key with a limit": change(Version(options={"concurrency_key": "k"}), limits="slots/tenant", options={}),
    "add a hook": change(replace(HOOKED, hook_states=()), hook_states=None),
    "change a hook's limit": change(replace(HOOKED, hook_limits="slots"), hook_limits="slots.2/tenant"),
    "rename a hook": change(HOOKED, hook="call_back"),
    "move a hook": change(HOOKED, hook_queue="callbacks", moves_queue=True),
    "remove a hook": change(HOOKED, hook_states=()),
    "add a batch": change(replace(PLAIN, limits="slots/tenant"), limits="slots", batch=4),
    "change a batch's size": change(BATCHED, batch=2),
    "rename a batch's limit": change(BATCHED, limits="rate.2"),
    "remove a batch": change(BATCHED, batch=None, is_durable=False),
    "add a codec": change(Version(), codec=Zipped(compresses=False)),
    "change a codec": change(Version(codec=Zipped(compresses=False)), codec=Zipped(compresses=True)),
    "enable a codec in one deploy": change(Version(), codec=Zipped(compresses=True), is_reversible=False),
    "enable a hooked task's codec": change(HOOKED, codec=Zipped(compresses=True), is_reversible=False),
    "enable a batch's codec": change(BATCHED, codec=Zipped(compresses=True), is_reversible=False),
    "remove a codec": change(Version(codec=Zipped(compresses=False)), codec=None),
    "add options": change(Version(), options={"retry": Retry(max_attempts=1), "order_key": "k", "priority": 9}),
    "move a task": change(Version(options={"queue": "a"}), options={"queue": "b"}, moves_queue=True),
    "change a published option": change(PUBLISHED, options={"queue": "a", "timeout": 900}),
    "remove a published option": change(PUBLISHED, options={"queue": "a"}),
    "move a published task": change(PUBLISHED, options={"queue": "b"}, moves_queue=True),
    "replace limits with published keys": change(
        replace(PUBLISHED, limits="quota/tenant slots/tenant"),
        limits="",
        options={"queue": "a", "concurrency_key": lambda item: item, "rate_key": lambda item: item, "rate": "1/s"},
    ),
}
