"""The Pydantic models that the routes and the tasks share."""

from datetime import date
from uuid import UUID

from pydantic import BaseModel, Field


class NewOrder(BaseModel):
    email: str
    card: str = Field(description="The payment service's token for the card")
    cents: int = Field(gt=0, le=1_000_000)
    delivery_day: date | None = None


class Order(NewOrder):
    id: UUID


class Sales(BaseModel):
    orders: int = 0
    cents: int = 0
