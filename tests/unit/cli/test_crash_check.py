"""The advice of ``tq doctor`` about tasks that crash their workers."""

import asyncio
import re
import shlex

from tests.unit.cli.fake import run
from tq import Handlers
from tq.testing import memory_broker


def test_suggested_command_stops_only_the_crashing_type() -> None:
    handlers = Handlers()

    @handlers.handler("resize", executor="asyncio")
    async def resize(payload, ctx):
        await asyncio.sleep(600)

    with memory_broker() as broker:
        ids = [broker.client.submit(type_).id for type_ in ("resize", "resize", "mail")]
        for expected_count in (0, 1, 1):
            worker = broker.worker(handlers)
            broker.advance(1)
            worker.kill()
            broker.advance(60)
            commands = re.findall(r"`tq\s(cancel[^`]+)`", run(broker.new_client(), "doctor").stdout)
            assert len(commands) == expected_count
        assert run(broker.new_client(), *shlex.split(commands[0]), "--yes").exit_code == 0
        assert broker.client.states(ids) == ["cancelled", "cancelled", "pending"]
