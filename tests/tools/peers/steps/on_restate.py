import http.client
import os
import threading

import restate

from tests.tools.peers import mark

service = restate.Service("peers")


@service.handler()
async def steps(context: restate.Context, count: int) -> None:
    for _ in range(count):
        await context.run_typed("ran", mark.ran)


app = restate.app([service])
_thread_state = threading.local()


def start(count: int) -> None:
    if not hasattr(_thread_state, "connection"):
        _thread_state.connection = http.client.HTTPConnection(os.environ["PEERS_BROKER"])
    _thread_state.connection.request("POST", "/peers/steps/send", str(count), {"content-type": "application/json"})
    response = _thread_state.connection.getresponse()
    body = response.read()
    assert response.status == 202, body
