"""Tasks that submit another task with the app's own client, in a thread and in a child process."""

from tq import App, current

app = App(timeout=10)


@app.task(name="leaf")
def leaf() -> None:
    pass


def submit_leaf() -> str:
    return leaf.options(queue=current().queue).submit().id


app.task(name="submit-in-thread")(submit_leaf)
app.task(name="submit-in-process", executor="process")(submit_leaf)
