"""The guide's reminder recipe, in a project whose read replica is lagging."""

from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

from django.db import connections, models
from django.test import override_settings
from django.test.utils import isolate_apps
from django.utils import timezone

from tests.unit.contrib.django_site import FILES
from tq import App


@isolate_apps()
def test_reminder_is_sent_although_the_replica_lacks_the_booking():
    class Booking(models.Model):
        email = models.EmailField()
        start = models.DateTimeField()

        class Meta:
            app_label = "mail"

    guide = (Path(__file__).parents[4] / "docs/integrations/django.md").read_text()
    (recipe,) = (block for block in guide.split("```") if "def remind(" in block)
    sent = []
    names = {"__name__": __name__, "app": App(), "Booking": Booking, "send_mail": lambda *args: sent.append(args[-1])}
    exec(recipe.removeprefix("python").replace("from mail.models import Booking", ""), names)
    connections.close_all()  # An earlier test may have deleted the file of an open connection.
    try:
        for connection in connections.all():
            with connection.schema_editor() as editor:
                editor.create_model(Booking)
        booking = Booking.objects.create(email="ada@example.org", start=timezone.now() + timedelta(hours=1))
        with override_settings(DATABASE_ROUTERS=[SimpleNamespace(db_for_read=lambda _model: "other")]):
            names["remind"](booking.pk, booking.start)
    finally:
        connections.close_all()
        for file in FILES:
            file.unlink(missing_ok=True)
    assert sent == [["ada@example.org"]]
