"""Runs Alembic's commands on the database in DATABASE_URL."""

import asyncio

from alembic import context
from shop.database import Base, connect
from sqlalchemy.orm import Session


def include_name(name: str | None, type_: str, parent_names: object) -> bool:
    """Hide the outbox tables. They have no models, so `alembic revision --autogenerate` would drop them."""
    return not (type_ == "table" and name in ("tq_outbox", "tq_outbox_relay"))


def migrate(session: Session) -> None:
    context.configure(session.connection(), target_metadata=Base.metadata, include_name=include_name)
    context.run_migrations()


async def main() -> None:
    async with connect() as sessions, sessions.begin() as session:
        await session.run_sync(migrate)


asyncio.run(main())
