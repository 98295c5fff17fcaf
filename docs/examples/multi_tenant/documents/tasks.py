"""The tasks that process a document, report its outcome, and send each tenant's nightly report."""

from documents import callbacks, database, ocr
from documents.node_tasks import count_words
from tq import App, Finished, current, step

app = App()
WEEK = 7 * 24 * 3600
APPROVAL_ABOVE_WORDS = 10

ocr_slots = app.limit("documents.ocr", concurrency=2)
callback_slots = app.limit("documents.callbacks", concurrency=2)
daily = app.limit("documents.daily", quota="1000/d", once=True)
stage = app.value("stage", str)
approval = app.promise("approval", bool, queue="documents", expires_in=WEEK)


@step(limits=[ocr_slots.per(lambda tenant: tenant)])
def read(tenant: str, content: str) -> str:
    return ocr.read(content)


@app.durable_task(
    queue="documents", deadline=WEEK, owner=lambda tenant: tenant, limits=[daily.per(lambda tenant: tenant)]
)
def process(tenant: str, name: str, content: str) -> bool:
    """Return whether the document may be published."""
    stage.set("reading")
    text = read(tenant, content)
    stage.set("counting words")
    if count_words.task(text).result() <= APPROVAL_ABOVE_WORDS:
        return True
    stage.set("awaiting approval")
    return approval.task(f"Publish {name}?", key=current().id).result()


@app.on_finished(process, queue="documents.hooks", limits=[callback_slots.per(lambda tenant: tenant)])
def finish(task: Finished[bool], tenant: str, name: str) -> None:
    if task.state == "completed":
        state = "published" if task.result else "rejected"
    else:
        state = "cancelled" if task.state == "cancelled" else "failed"
    database.finish_record(tenant, name, task.id, state)
    callbacks.send(tenant, current().id, {"document": name, "state": state})


@app.task(queue="documents", owner=lambda tenant: tenant)
def report(tenant: str) -> None:
    callbacks.send(tenant, current().id, {"report": database.count_by_state(tenant)})
