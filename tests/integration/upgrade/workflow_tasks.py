"""Workflow tasks that workers and clients of every version since 0.2.0 can use."""

from dataclasses import dataclass

from tq import App, Retry, Workflow, current, group

app = App()


@dataclass
class Page:
    url: str
    words: int


@app.task
def read(url: str) -> Page:
    return Page(url, len(url))


@app.task
def total(pages: list[Page]) -> int:
    return sum(page.words for page in pages)


@app.task
def site(urls: list[str]) -> Workflow[int]:
    return group(read.task(url) for url in urls).then(total)


@app.task(retry=Retry(max_attempts=1))
def breaks(url: str) -> None:
    raise ConnectionError(url)


@app.task
def tell(who: str) -> str:
    error = current().parents[0].error
    return f"{who}: {'' if error is None else error.message}"


@app.cron("0 3 * * *", tz="Europe/Berlin")
@app.task(rate="100/s", rate_key="nights", concurrency=2, concurrency_key="nights")
def nightly() -> str:
    return "done"


def use() -> None:
    """Submit the tasks and check their results."""
    assert group(read.task(url) for url in ("a", "bcd")).submit().results(timeout=30) == [Page("a", 1), Page("bcd", 3)]
    assert site.submit(["a", "bcd"]).result(timeout=30) == 4
    breaks.task("there").on_failure(tell, "ana").submit()
    [rescue] = app.client.list(type=tell.name, limit=1).tasks
    assert app.client.wait(rescue.id, 30).result == b'"ana: there"'
    assert nightly.submit().result(timeout=30) == "done"


if __name__ == "__main__":
    use()
