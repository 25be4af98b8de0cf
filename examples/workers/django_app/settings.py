ALLOWED_HOSTS = ["localhost", "127.0.0.1"]  # Add the host name of your service.
MIDDLEWARE = ["django_app.views.ClusterMiddleware"]
ROOT_URLCONF = "django_app.views"
TIME_ZONE = "UTC"  # Django exports this as TZ, so it also becomes the member's time zone.
WSGI_APPLICATION = "django_app.dev.app"  # Only runserver uses this setting.
