"""Runs the sagas of ``hosting.py`` on three simulated brokers, with cancellations, bugs and faults."""

from collections import Counter
from random import Random

from tests.simulation.sagas.hosting import BUGS, Hosting, key_of, time_limits
from tests.simulation.sagas.invariant import find_violations
from tq.testing import cluster

ORDERS = 6
ROUNDS = 14
LEASE_S = 10


def run(seed: int, *, wait_for_cleanup: bool = True) -> tuple[list[tuple[str, str]], Counter[str]]:
    """Return the violations, and the number of faults, effects and saga outcomes of each kind."""
    random, counts = Random(seed), Counter[str]()
    deploys = Random(f"deploys {seed}")
    with cluster(seed=seed, lease=LEASE_S) as nodes:
        hosting = Hosting(seed, lambda: nodes.now.timestamp(), wait_for_cleanup=wait_for_cleanup)
        nodes.use(hosting.app)
        workers = [nodes.worker(hosting.app) for _ in range(2)]
        for path in map(str, range(ORDERS)):
            hosting.saga.options(order_key=key_of(path), **time_limits(random)).submit(path)
        for _ in range(ROUNDS):
            hosting.bug = deploys.choice(BUGS) if deploys.random() < 0.2 else None
            nodes.advance(random.uniform(0, 5))
            started = [task for task in nodes.client.list_all(state="live") if task.started_at or task.depends_on]
            counts["seen paused"] += sum(task.divergence is not None for task in started)
            cancellable = sorted((task.tags, task.id) for task in started if task.type != "delete")
            fault = random.choice(["cancellation", "killed worker", "leader change", None, None])
            if fault == "cancellation" and cancellable:
                nodes.client.cancel(random.choice(cancellable)[1], grace=random.choice([0, 2, 10]))
            elif fault == "killed worker":
                workers.pop(0).kill()
                workers.append(nodes.worker(hosting.app))
            elif fault == "leader change":
                former = random.choice([nodes.kill, nodes.lose_power, nodes.stop])(nodes.elect())
                nodes.elect()
                nodes.restart(former)
            else:
                continue
            counts[fault] += 1
        hosting.bug = None
        nodes.run_until_done()
        nodes.advance(1)  # The client may be reading from a follower.
        tasks = list(nodes.client.list_all())
    assert all(task.ended for task in tasks), f"seed {seed}: some tasks are unfinished"
    counts.update(f"saga {task.reason or task.state}" for task in tasks if task.type == "saga")
    counts.update(effect.verb for effect in hosting.provider.ledger)
    return list(find_violations(tasks, hosting.provider.ledger)), counts
