"""The comparison of task queues for asyncio.

Each ``on_`` module defines the task, ``connected()`` and ``submit(order)``. A system that can submit in a PostgreSQL
transaction also defines ``submit_in(connection, order)``.
"""

TRANSACTION = "transaction"
"""The line that asks the submitting process to use ``submit_in``."""
