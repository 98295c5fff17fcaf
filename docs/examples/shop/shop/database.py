"""The shop's table, and its connections to the database in DATABASE_URL."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from uuid import UUID

from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

Sessions = async_sessionmaker[AsyncSession]


class Base(DeclarativeBase):
    pass


class OrderRow(Base):
    __tablename__ = "orders"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    email: Mapped[str]
    cents: Mapped[int]
    status: Mapped[str] = mapped_column(default="unpaid")


@asynccontextmanager
async def connect() -> AsyncIterator[Sessions]:
    """Open a connection pool. Its connections belong to the current event loop, so the pool must not be a global."""
    engine = create_async_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
    try:
        yield async_sessionmaker(engine)
    finally:
        await engine.dispose()
