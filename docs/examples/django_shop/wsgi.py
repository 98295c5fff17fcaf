"""The web server's entry point, which also runs the outbox relay."""

import os

from django.core.wsgi import get_wsgi_application

from tq.contrib.django import relay

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
application = get_wsgi_application()
relay().start()
