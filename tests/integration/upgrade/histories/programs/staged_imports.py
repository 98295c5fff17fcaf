"""A workflow whose steps wait until a worker serves their queue. Releases from 0.2.0 on can run it."""

from tq import App, group

app = App()


@app.task(name="fetch", queue="steps")
def fetch(number: int) -> int:
    return number


@app.task(name="publish", queue="steps")
def publish(numbers: list[int]) -> int:
    return sum(numbers)


def build():
    return group(fetch.task(number) for number in range(4)).then(publish)


@app.task(name="plan")
def plan():
    return build()


def submit_tolerant():
    """Submit the workflows whose dependencies differ between releases, and return their IDs."""
    tolerant = group([fetch.task(1)], failed="skip")
    workflows = [fetch.task(0).then(tolerant).then(publish), tolerant.then(fetch.task(2))]
    return [workflow.submit(idempotency_key=f"import-{number}").id for number, workflow in enumerate(workflows)]
