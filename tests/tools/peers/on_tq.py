from __future__ import annotations

from tests.tools.peers import mark
from tq import App

app = App()


@app.task
def ran() -> None:
    mark.ran()


submit = ran.submit
