"""An app's tasks are proposed together whatever their options and API key, and each is still checked on its own."""

from typing import Any

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.handlers.batches import send_together, submission
from tests.unit.broker.rig import Peer, task, task_id
from tq import App, Retry
from tq.broker.handlers import single_submissions
from tq.client.specs import encode
from tq.errors import Backpressure
from tq.model.enums import SubmitOutcome
from tq.model.manifest import manifest_of
from tq.model.named_limits import LimitUse
from tq.model.task_spec import PROMISE_ID_PREFIX, Spec
from tq.model.task_spec import encode as encode_spec
from tq.protocol import messages as m

ALLOWED = ["mail*", "default"]
HIDDEN_ID = 100


def build_app(**options_by_type: dict[str, Any]) -> tuple[App, dict[str, Any]]:
    app = App()

    def send(tenant: str) -> None: ...

    return app, {name: app.task(name=name, **options)(send) for name, options in options_by_type.items()}


class Shop:
    """A broker that has a task in a hidden queue, and whose worker has published the options of an app."""

    def __init__(self, **options: Any) -> None:
        self.rig = Guarded()
        self.admin = self.rig.connect_with_key(ADMIN)
        self.admin.submit(task(HIDDEN_ID, queue="secret", unique=("u", 1), idempotency_key="k"))
        app, tasks = build_app(send=options, leak={"queue": "secret"}, single={"unique": "u"})
        self.send = tasks["send"]
        self.admin.call(*registration(app, 1))

    def connect(self, count: int, queues: list[str] | None, seed: int = 1) -> list[Peer]:
        key = make_key(self.admin, f"web{seed}", "submit", "read", seed=seed, **({"queues": queues} if queues else {}))
        return [self.rig.connect_with_key(key) for _ in range(count)]

    def through_app(self, number: int) -> bytes:
        return encode(self.send.spec("tenant"), task_id(number))

    def by_name(self, number: int) -> bytes:
        return task(number, "send")

    def submit_together(self, peers: list[Peer], specs: list[bytes]) -> tuple[int, list[Any], list[Any]]:
        """Return the number of proposed commands, the responses, and the stored tasks."""
        rids = send_together(self.rig, peers, list(map(submission, specs)))
        commands = self.rig.broker.leadership.proposer.statistics().queued_commands
        responses = [peer.reply(rid).items for peer, rid in zip(peers, rids, strict=True)]
        return commands, responses, [self.admin.get(task["id"]) for task in self.admin.call(m.ListTasks, {}).tasks]


def registration(app: App, number: int) -> tuple[Any, ...]:
    manifest = manifest_of(app)
    types = [declaration.type for declaration in manifest.tasks]
    queues = sorted({declaration.queue for declaration in manifest.tasks})
    wire = manifest.to_wire(dict.fromkeys(types, 1))
    return m.RegisterWorker, b"%016d" % number, "worker", types, queues, {}, None, None, None, wire


OPTIONS: dict[str, dict[str, Any]] = {
    "no options": {},
    "queue": {"queue": "mail"},
    "timeout": {"timeout": 60},
    "retry policy": {"retry": Retry(max_attempts=7)},
    "several": {"queue": "mail", "timeout": 60, "retry": Retry(max_attempts=7), "deadline": 600, "result_ttl": 60},
    "fair key": {"queue": "mail", "fair_key": lambda tenant: tenant},
    "order key": {"order_key": lambda tenant: tenant},
    "concurrency key": {"queue": "mail", "concurrency_key": lambda tenant: tenant, "concurrency": 2},
    "rate key": {"queue": "mail", "rate_key": lambda tenant: tenant, "rate": "1/s"},
}


@pytest.mark.parametrize("queues", [None, ALLOWED], ids=["all queues", "restricted"])
@pytest.mark.parametrize("build", [Shop.through_app, Shop.by_name])
@pytest.mark.parametrize("name", OPTIONS)
def test_tasks_share_a_command_with_the_same_result(monkeypatch, name, build, queues):
    def observe() -> tuple[int, list[Any], list[Any]]:
        shop = Shop(**OPTIONS[name])
        return shop.submit_together(shop.connect(3, queues), [build(shop, number) for number in range(3)])

    commands, responses, tasks = observe()
    assert (commands, responses, len(tasks)) == (1, [[0]] * 3, 4)
    monkeypatch.setattr(single_submissions, "SPEC_BYTES_MAX", 0)
    assert observe() == (3, responses, tasks)


INVALID, CONFLICT = SubmitOutcome.INVALID, SubmitOutcome.CONFLICT
BAD_TASKS = {
    "malformed": (b"junk", INVALID),
    "hidden queue": (task(9, "send", queue="secret"), INVALID),
    "hidden published queue": (task(9, "leak"), INVALID),
    "hidden limit": (task(9, "send", limits=(LimitUse("secret"),)), INVALID),
    "hidden dependency": (task(9, "send", depends_on=((task_id(HIDDEN_ID), 0),)), INVALID),
    "reserved ID": (encode_spec(Spec(PROMISE_ID_PREFIX + bytes(12), "send", b"")), INVALID),
    "unknown explicit option": (task(9, "send", headers=(("tq-explicit", "colour"),)), INVALID),
    "hidden ID": (task(HIDDEN_ID, "send"), CONFLICT),
    "hidden unique key": (task(9, "send", queue="mail", unique=("u", 1)), CONFLICT),
    "hidden published unique key": (task(9, "single"), CONFLICT),
    "hidden idempotency key": (task(9, "send", idempotency_key="k"), CONFLICT),
}


@pytest.mark.parametrize("build", [Shop.through_app, Shop.by_name])
@pytest.mark.parametrize("name", BAD_TASKS)
def test_bad_task_of_a_restricted_key_affects_no_other(monkeypatch, name, build):
    bad, outcome = BAD_TASKS[name]

    def observe() -> list[Any]:
        shop = Shop(queue="mail")
        specs = [build(shop, 1), build(shop, 2), bad, build(shop, 3), build(shop, 4)]
        _commands, *observed = shop.submit_together(shop.connect(5, ALLOWED), specs)
        return observed

    responses, tasks = observe()
    assert responses[:2] + responses[3:] == [[0]] * 4
    assert responses[2][0][:3] == [outcome, None, None]
    assert len(tasks) == 5
    monkeypatch.setattr(single_submissions, "SPEC_BYTES_MAX", 0)
    assert observe() == [responses, tasks]


def test_each_key_of_a_batch_keeps_its_own_restrictions():
    shop = Shop()
    peers = [shop.admin, *shop.connect(2, ["mail"]), *shop.connect(2, ["sms"], seed=2)]
    specs = [
        task(1, queue="secret"),
        task(1, queue="mail"),  # The hidden task with this ID is not stored yet.
        task(2, queue="mail"),
        task(3, queue="sms"),
        task(4, queue="mail"),
    ]
    commands, responses, _tasks = shop.submit_together(peers, specs)
    assert commands == 1
    assert [item and item[:3] for (item,) in responses] == [0, [CONFLICT, None, None], 0, 0, [INVALID, None, None]]


@pytest.mark.parametrize(
    "other",
    [task(3, "other"), task(3, "send", headers=(("tq-explicit", "queue"),))],
    ids=["another type", "explicit queue"],
)
def test_deploy_that_overtakes_a_batch_delays_only_the_tasks_that_it_moves(other):
    shop = Shop()
    peers = shop.connect(3, ALLOWED)
    app, _tasks = build_app(send={"queue": "secret"})
    # The first entry opens the session. Its manifest is then queued for the next entry.
    send_together(shop.rig, [shop.admin], [registration(app, 2)])
    shop.rig.passes.run_once()
    rids = send_together(shop.rig, peers, list(map(submission, [shop.by_name(1), shop.by_name(2), other])))
    assert [type(peers[position].error(rids[position])) for position in (0, 1)] == [Backpressure] * 2
    assert peers[2].reply(rids[2]).items == [0]
