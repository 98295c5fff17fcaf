import pytest
from alembic import command
from alembic.config import Config


@pytest.mark.usefixtures("database_url")
def test_migrations_match_the_models_and_keep_the_outbox(alembic: Config) -> None:
    command.downgrade(alembic, "base")
    command.upgrade(alembic, "head")
    command.check(alembic)  # This raises if `alembic revision --autogenerate` would find a change.
