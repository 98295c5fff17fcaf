"""Signals, pauses, resolutions and continue-as-new on three nodes, through leader changes and snapshots.

``cluster`` checks at the end that all replicas have equal digests, and that replaying the log gives the same state.
"""

import os
import random
from collections import Counter
from contextlib import suppress

import pytest

from tq import App, Conflict, InvalidState, step
from tq.testing import Cluster, cluster

SEEDS = range(40 if os.environ.get("TQ_LONG") else 1)
ROUNDS = 8
ACCOUNTS = ("ana", "ben")
DEPOSITS_PER_RUN = 3
CLOSE = -1


class Bank:
    """An app whose tasks book one deposit for each signal. Changing ``fee`` is a deploy that pauses them."""

    def __init__(self) -> None:
        self.app = App()
        self.fee = 0
        self.deposit = self.app.signal("deposit", int)

        @step(name="book")
        async def book(amount: int, fee: int) -> int:
            return amount

        @self.app.durable_task(name="account", unique=lambda name: name)
        async def account(name: str, booked: list[int]) -> list[int]:
            fee = self.fee
            for _ in range(DEPOSITS_PER_RUN):
                amount = await self.deposit.areceive()
                if amount == CLOSE:
                    return booked
                booked = [*booked, await book(amount, fee)]
            return account.continue_as_new(name, booked)

        self.account = account


def resolve_paused_tasks(nodes: Cluster) -> int:
    """Give each paused task its recorded result, and return the number of accepted resolutions."""
    count = 0
    for task in nodes.client.durable_tasks("paused").tasks:
        with suppress(Conflict, InvalidState):  # An automatic try may have changed the task since it was listed.
            count += len(nodes.client.resolve(task.id, "use-recorded").ids)
    return count


def compact_logs(nodes: Cluster) -> None:
    """Make the running nodes discard their logs, so that a node that is down needs a snapshot."""
    for host in nodes._runtime.hosts.values():
        if host.broker is not None:
            host.broker.replica.checkpoint()


@pytest.mark.parametrize("seed", SEEDS)
def test_each_signal_is_received_once_despite_pauses_and_faults(seed: int) -> None:
    bank, choices = Bank(), random.Random(seed)
    sent: dict[str, list[int]] = {name: [] for name in ACCOUNTS}
    handles, seen = {}, Counter[str]()
    with cluster(3, seed=seed) as nodes:
        hosts = nodes._runtime.hosts
        for host in hosts.values():
            host.keep_bytes, host.segment_bytes = 0, 1_024  # These settings apply from a node's next start.
        worker = nodes.run(bank.app)
        for number in range(ROUNDS):
            nodes.elect()
            victim = choices.choice([nodes.kill, nodes.lose_power])("leader")
            for name in ACCOUNTS:
                for _ in range(choices.randint(1, 2)):
                    amount = sum(map(len, sent.values()))
                    sent[name].append(amount)
                    for _ in range(choices.randint(1, 2)):  # The second signal is a duplicate.
                        call = bank.account.task(name, [])
                        handles[name] = bank.deposit.send_with_start(call, amount, idempotency_key=str(amount))
            if choices.random() < 0.3:
                worker.kill()
                worker = nodes.worker(bank.app)
            nodes.advance(choices.choice([0.01, 20]))
            seen["resolutions"] += resolve_paused_tasks(nodes)
            compact_logs(nodes)
            nodes.restart(victim)
            nodes.advance(choices.choice([0.5, 8]))
            seen["snapshots"] += hosts[victim].installed
            bank.fee = number // 2
        for handle in handles.values():
            bank.deposit.send(handle, CLOSE)
        for _ in range(50):
            if not nodes.client.durable_tasks().tasks:
                break
            seen["resolutions"] += resolve_paused_tasks(nodes)
            nodes.advance(12)
        assert {name: handle.result(timeout=60) for name, handle in handles.items()} == sent
        assert all(int(handle.status().headers["tq-run"]) > 2 for handle in handles.values())
    assert min(seen["resolutions"], seen["snapshots"]) > 0, seen
