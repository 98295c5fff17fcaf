"""A transactional outbox, which submits a task if and only if your database transaction commits.

Inside an ``outbox`` block, a submission inserts a row in your transaction instead of contacting the brokers:

```python
with outbox(connection):
    charge.submit(order=7)
```

A relay sends the committed rows to the brokers. Start your workers with ``--outbox postgresql://...``, run
``tq outbox postgresql://...``, or use ``with Relay(url, app):`` in one of your own processes.

The connection must be the one that holds the transaction: a ``sqlite3``, psycopg or Django connection, or a SQLAlchemy
session or connection. In Django, the ``TQ_OUTBOX`` setting makes the block unnecessary.

To read the code, start with ``writer.py`` and ``relay.py``.
"""

from tq.contrib.outbox.relay import Relay
from tq.contrib.outbox.tables import create_tables, statements
from tq.contrib.outbox.writer import outbox

__all__ = ["Relay", "create_tables", "outbox", "statements"]
