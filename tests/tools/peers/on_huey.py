import os

from huey import RedisHuey

from tests.tools.peers import mark

huey = RedisHuey("peers", url=os.environ["PEERS_BROKER"], results=False)


@huey.task()
def ran(document: mark.Document) -> None:
    mark.run_task(document)


submit = ran
