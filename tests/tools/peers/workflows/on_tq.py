from tests.tools.peers.workflows import ATTEMPTS, CHAIN_LENGTH, TIMEOUT_SECONDS
from tq import App, Retry, group

app = App()


@app.task(timeout=TIMEOUT_SECONDS, retry=Retry(max_attempts=ATTEMPTS))
def increment(number: int) -> int:
    return number + 1


@app.task(timeout=TIMEOUT_SECONDS, retry=Retry(max_attempts=ATTEMPTS))
def total(numbers: list[int]) -> int:
    return sum(numbers)


def run_group(size: int) -> int:
    return group(increment.task(0) for _ in range(size)).then(total).submit().result(timeout=TIMEOUT_SECONDS)


def run_chains(count: int) -> int:
    handles = []
    for _ in range(count):
        chain = increment.task(0).then(increment)
        for _ in range(CHAIN_LENGTH - 2):
            chain = chain.then(increment)
        handles.append(chain.submit())
    return sum(handle.result(timeout=TIMEOUT_SECONDS) for handle in handles)
