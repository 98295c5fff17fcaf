import os

from celery import Celery, chain, chord

from tests.tools.peers.workflows import ATTEMPTS, CHAIN_LENGTH, TIMEOUT_SECONDS

app = Celery("peers", broker=os.environ["PEERS_BROKER"], backend=os.environ["PEERS_BROKER"])
task = app.task(acks_late=True, time_limit=TIMEOUT_SECONDS, autoretry_for=(Exception,), max_retries=ATTEMPTS - 1)


@task
def increment(number: int) -> int:
    return number + 1


@task
def total(numbers: list[int]) -> int:
    return sum(numbers)


def run_group(size: int) -> int:
    result = chord([increment.s(0) for _ in range(size)])(total.s())
    return int(result.get(timeout=TIMEOUT_SECONDS, follow_parents=False))


def run_chains(count: int) -> int:
    results = [chain(increment.s(0), *(increment.s() for _ in range(CHAIN_LENGTH - 1)))() for _ in range(count)]
    return sum(result.get(timeout=TIMEOUT_SECONDS, follow_parents=False) for result in results)
