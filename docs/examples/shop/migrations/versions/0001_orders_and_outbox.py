"""Create the orders table and tq's outbox."""

import sqlalchemy as sa
from alembic import op

from tq.contrib.outbox import statements

revision = "0001"
down_revision = None


def upgrade() -> None:
    op.create_table(
        "orders",
        sa.Column("id", sa.Uuid(), primary_key=True),
        sa.Column("email", sa.String(), nullable=False),
        sa.Column("cents", sa.Integer(), nullable=False),
        sa.Column("status", sa.String(), nullable=False),
    )
    for statement in statements(op.get_context().dialect.name):
        op.execute(statement)


def downgrade() -> None:
    for table in ("tq_outbox_relay", "tq_outbox", "orders"):
        op.drop_table(table)
