import os

from django.core.wsgi import get_wsgi_application
from django.urls import get_resolver

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "django_app.settings")
app = get_wsgi_application()
get_resolver().check()  # Django imports the URLs at the first request, which is too late for `deploy`.
