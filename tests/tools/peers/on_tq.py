from tests.tools.peers import mark
from tq import App

app = App()


@app.task
def ran(document: mark.Document) -> None:
    mark.run_task(document)


submit = ran.submit
