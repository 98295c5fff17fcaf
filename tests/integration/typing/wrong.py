"""Code that type checkers must reject. This file is never run.

Exactly the lines that end in ``# error: MYPY_CODE, PYRIGHT_CODE`` must be reported.
"""

from tq import App, Retry, Task, TaskHandle, group

app = App()


@app.task
def send(to: str, body: str = "", *, urgent: bool = False) -> int:
    return len(to)


@app.task(queue="mail")
async def fetch(url: str) -> dict[str, int]:
    return {url: 1}


send()  # error: call-arg, reportCallIssue
send.submit()  # error: call-arg, reportCallIssue
send.submit(5)  # error: arg-type, reportArgumentType
send.submit("a", "b", "c")  # error: arg-type call-arg, reportCallIssue
send.submit("a", cc="b")  # error: call-arg, reportCallIssue
send.submit("a", urgent="yes")  # error: arg-type, reportArgumentType
send.options(delay=60).submit(5)  # error: arg-type, reportArgumentType
send.options(dellay=60)  # error: call-arg, reportCallIssue
send.options(priority="high")  # error: arg-type, reportArgumentType
send.options(executor="thread")  # error: call-arg, reportCallIssue
send.options(delay=60)("a")  # error: operator, reportCallIssue
send.submit_many(["a", "b"])  # error: list-item, reportArgumentType
send.submit_many([5])  # error: list-item, reportArgumentType
text: str = send.submit("a").result()  # error: assignment, reportAssignmentType
handle: TaskHandle[str] = send.submit("a")  # error: assignment, reportAssignmentType
send.submit("a").result("soon")  # error: arg-type, reportArgumentType
send.delay("a")  # error: attr-defined, reportAttributeAccessIssue
fetch.submit(5)  # error: arg-type, reportArgumentType
number: int = fetch.submit("a").result()  # error: assignment, reportAssignmentType


async def awaited() -> None:
    await send("a")  # error: misc, reportGeneralTypeIssues
    await fetch.asubmit(5)  # error: arg-type, reportArgumentType
    _text: str = await (await fetch.asubmit("a")).aresult()  # error: assignment, reportAssignmentType


@app.task(retries=5)  # error: call-overload untyped-decorator, reportCallIssue
def unknown_option() -> None: ...


@app.task(priority="high")  # error: call-overload untyped-decorator, reportArgumentType
def wrong_option() -> None: ...


@app.task(tags=lambda to: len(to))  # error: arg-type, reportArgumentType
def wrong_tags(to: str) -> None: ...


@app.task(executor="fiber")  # error: call-overload untyped-decorator, reportArgumentType
def wrong_executor() -> None: ...


@app.task(retry=Retry(max_attempts="many"))  # error: arg-type, reportArgumentType
def wrong_retry() -> None: ...


def takes(task: Task[[int], int]) -> None: ...


takes(send)  # error: arg-type, reportArgumentType
App(codec=5)  # error: arg-type, reportArgumentType
App(broker="127.0.0.1:7379")  # error: call-arg, reportCallIssue


@app.task
def parse(page: bytes) -> dict[str, int]:
    return {}


@app.task
def store(rows: dict[str, int], table: str) -> int:
    return 1


@app.task
def ping() -> None: ...


@app.task
def names(names: set[str]) -> None: ...


@app.task
def numbers(numbers: set[int]) -> None: ...


send.task(5)  # error: arg-type, reportArgumentType
send.task("a").then(parse)  # error: call-overload, reportArgumentType reportCallIssue
send.task("a").then(ping)  # error: call-overload, reportArgumentType reportCallIssue
fetch.task("a").then(store)  # error: call-overload, reportCallIssue
fetch.task("a").then(store, 5)  # error: call-overload, reportArgumentType
fetch.task("a").then(store, "a", "b")  # error: call-overload, reportCallIssue
fetch.task("a").then(len)  # error: call-overload, reportArgumentType reportCallIssue
send.task("a").on_failure(store, {}, 5)  # error: arg-type, reportArgumentType
number_of_rows: str = fetch.task("a").then(store, "a").submit().result()  # error: assignment, reportAssignmentType
group(send.task("a") for _ in range(3)).then(ping)  # error: call-overload, reportArgumentType reportCallIssue
group(send.task("a") for _ in range(3)).then(parse)  # error: call-overload, reportArgumentType reportCallIssue
group(send.task("a") for _ in range(3)).then(names)  # error: call-overload, reportArgumentType reportCallIssue
kept = group([send.task("a")], failed="keep")
kept.then(numbers)  # error: call-overload, reportArgumentType reportCallIssue
group([send])  # error: arg-type, reportArgumentType
group([send.task("a")], failed="yes")  # error: call-overload, reportArgumentType reportCallIssue

# The hints for Celery's names must not hide these mistakes from type checkers.
send.delay("a")  # error: attr-defined, reportAttributeAccessIssue
send.task("a").apply_async()  # error: attr-defined, reportAttributeAccessIssue
send.submit("a").get()  # error: attr-defined, reportAttributeAccessIssue
Retry(backoff=2)  # error: call-arg, reportCallIssue
