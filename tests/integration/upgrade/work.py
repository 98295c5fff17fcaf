"""Tasks that workers and clients of every version can use."""

from tq import App, Retry, current

app = App()


@app.task
def add(a: int, b: int) -> int:
    return a + b


@app.task(retry=Retry(max_attempts=3, backoff_base=0.01), retry_on=ConnectionError)
async def fetch(url: str) -> str:
    if current().attempt == 1:
        raise ConnectionError(url)
    return f"{url} at attempt {current().attempt}"


def use() -> None:
    """Submit the tasks and check their results."""
    handles = [add.submit(number, 1) for number in range(20)]
    assert [handle.result(timeout=30) for handle in handles] == list(range(1, 21))
    assert fetch.submit("there").result(timeout=30) == "there at attempt 2"


if __name__ == "__main__":
    use()
