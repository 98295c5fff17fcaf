"""The shop's orders."""

from django.db import models


class Order(models.Model):
    email = models.EmailField()
    status = models.CharField(max_length=10, default="unpaid")  # Later "paid" and "shipped", or "expired".
