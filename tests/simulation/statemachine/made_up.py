"""Exercises a fictitious task option. ``test_made_up.py`` runs this on a copy of ``tq`` to which the option was added.

``remains`` computes the results that must be the same with and without the option.
"""

import json
from typing import Any

import cbor2
from typer.main import get_command

from tests.simulation.statemachine import old_logs
from tq.cli.commands.tasks import STATUS_FIELDS
from tq.cli.main import new_app
from tq.client.decode import task_info
from tq.client.specs import encode
from tq.model import task_spec
from tq.model.enums import SubmitOutcome
from tq.model.task_options import OPAQUE_OPTIONS
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.commands import Claim, Purge, Report, SessionOpen, Submit
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.retention import content_hash
from tq.statemachine.views import queries
from tq.store.memory import MemoryStore
from tq.store.tables import Table
from tq.web.api.tasks import TASK

NUMBER = max(task_spec.Option) + (not hasattr(task_spec.Option, "MADE_UP"))
SESSION = b"session---------"
TASKS = [
    {},
    {1: "application/json"},
    {7: [3, 0, 1_000, 0, 0], 9: "key", 10: ["a"], 11: {"h": "v"}, 12: 5},
    {8: ["u", 1], 2: 50},
]


def encode_task(n: int, options: dict[int, Any]) -> bytes:
    return cbor2.dumps([n.to_bytes(16, "big"), "echo", b"p", "default", 150, options])


def observe_existing_behaviour(formats: list[int]) -> list[Any]:
    """Return the hashes of tasks without the option, the responses to its use in ``formats``, and old logs' digests."""
    hashes = [content_hash(task_spec.parse(encode_task(1, options))).hex() for options in TASKS]
    machine = StateMachine(MemoryStore().txn)
    answers = []
    for index, format_ in enumerate(formats, 1):
        raws = [
            encode_task(1, {NUMBER: "n"}),
            encode_task(2, {1: "text/plain", NUMBER: "n"}),
            encode_task(3, {13: "n"}),
            encode_task(4, {NUMBER: 5}),
        ]
        entry = cbor2.dumps([format_, 1, [[1, raws, False], [1, raws[:1], True]]])
        answers.append(machine.apply(index, entry).responses)
    return json.loads(json.dumps([hashes, answers, old_logs.replay_digests(3)], default=str))  # type: ignore[no-any-return]


def check_state_machine() -> None:
    """Check that every task comparison includes the option, and that no bulk path ignores it."""
    store = MemoryStore()
    machine = StateMachine(store.txn)
    index = 0

    def do(command: Any) -> Any:
        nonlocal index
        index += 1
        return machine.apply(index, encode_entry(index, [command], FORMAT)).responses[0]

    plain, note, other = (
        encode_task(n, options) for n, options in enumerate(({1: "application/json"}, {NUMBER: "n"}, {NUMBER: "m"}))
    )
    assert do(Submit([plain, note])) == [0, 0]
    assert task_spec.parse(note).made_up == "n"  # type: ignore[attr-defined]
    flags = {id[-1]: t.unpack(id, raw).flags for id, raw in store.txn.scan(Table.TASKS, b"\0", None, 9)}
    is_carried = task_spec.Option(NUMBER) in OPAQUE_OPTIONS
    assert flags == {0: 0, 1: 0 if is_carried else t.HAS_EXTENDED_OPTIONS}
    shown = task_info(queries.get_task(store.txn, task_spec.parse(note).id, 0), index)
    assert shown.made_up == ("n" if is_carried else None)  # type: ignore[attr-defined]
    assert ("made_up" in STATUS_FIELDS) is is_carried

    changed = encode_task(1, {NUMBER: "other"}), encode_task(1, {})
    assert [do(Submit([raw]))[0][0] for raw in (note, *changed)] == [
        SubmitOutcome.DUPLICATE,
        *[SubmitOutcome.CONFLICT] * 2,
    ]
    do(SessionOpen(SESSION, "w", ["echo"], ["default"]))
    grants = do(Claim(SESSION, 1, [], 2))
    assert [grant[0] for grant in grants] == [plain, note]
    assert do(
        Report(
            SESSION,
            [
                [task_spec.parse(raw).id, grant[3], 0, ["t", b""]]
                for raw, grant in zip((plain, note), grants, strict=True)
            ],
            0,
        )
    ) == [0, 0]
    do(Purge(b"operation-------", [task_spec.parse(note).id]))
    assert [do(Submit([raw]))[0][0] for raw in (note, *changed)] == [
        SubmitOutcome.DUPLICATE,
        *[SubmitOutcome.CONFLICT] * 2,
    ]
    assert content_hash(task_spec.parse(note)) != content_hash(task_spec.parse(other))


def check_entry_points() -> None:
    """Check that every entry point accepts the option."""
    task = TASK.validate("", {"type": "echo", "made_up": "n"})
    assert task_spec.parse(encode(task, bytes(16))).made_up == "n"  # type: ignore[attr-defined]
    command: Any = get_command(new_app())
    assert "--made-up" in [name for param in command.commands["submit"].params for name in param.opts]


if __name__ == "__main__":
    check_state_machine()
    check_entry_points()
    print(json.dumps(observe_existing_behaviour(list(range(1, FORMAT)))))
