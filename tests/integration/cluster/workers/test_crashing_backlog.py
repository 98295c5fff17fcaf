"""A backlog on real workers, in which a few tasks kill their worker."""

from pathlib import Path

from tests.integration.cluster.processes import SHORT_LEASES, Sandbox, eventually
from tq import Client, Retry, TaskSpec

MODULE = "tests.integration.cluster.workers.worker_handlers"
ROOT = Path(__file__).parents[4]
TASKS, WORKERS, KILLERS = 1_000, 4, (100, 450, 800)
LEASES = {**SHORT_LEASES, "leases": {"lease_ms": 6_000, "session_ms": 6_000, "heartbeat_ms": 1_000}}


def test_only_the_tasks_that_kill_their_worker_are_dead(sandbox: Sandbox) -> None:
    broker = sandbox.broker(LEASES)
    broker.start_ready()
    with Client(broker.address) as client:
        types = ["kill-worker" if number in KILLERS else "outlast-killer" for number in range(TASKS)]
        specs = [TaskSpec(name, b"", retry=Retry(max_attempts=1)) for name in types]
        ids = [submitted.id for submitted in client.submit_many(specs)]
        workers = [
            sandbox.worker(broker, MODULE, "--concurrency", "16", name=f"worker-{n}", path=[ROOT])
            for n in range(WORKERS)
        ]

        def supervise() -> bool:
            for worker in workers:
                if not worker.alive:
                    worker.start()
            return sum(queue.completed + queue.dead for queue in client.queues()) == TASKS

        eventually("all tasks have finished", supervise, broker, 240)
        tasks = [client.get(id) for id in ids]
    dead = {number: task.reason for number, task in enumerate(tasks) if task.state != "completed"}
    assert dead == dict.fromkeys(KILLERS, "poison")
    print("crashes of the dead tasks:", [tasks[number].crashes for number in KILLERS])
    print("healthy tasks that needed a turn:", sum(task.crashes >= 3 for task in tasks) - len(KILLERS))
