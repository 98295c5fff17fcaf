"""The Pydantic models that the routes and the tasks share."""

from datetime import date, timedelta
from uuid import UUID

from pydantic import BaseModel, Field, field_validator


class NewOrder(BaseModel):
    email: str
    card: str = Field(description="The payment service's token for the card")
    cents: int = Field(gt=0, le=1_000_000)
    delivery_day: date | None = None

    @field_validator("delivery_day")
    @classmethod
    def check_not_too_late(cls, day: date | None) -> date | None:
        # The worker validates the model again, so a rule must not reject a value just because time has passed.
        if day is not None and day > date.today() + timedelta(days=90):
            raise ValueError("must be within 90 days")
        return day


class Order(NewOrder):
    id: UUID


class Sales(BaseModel):
    orders: int = 0
    cents: int = 0
