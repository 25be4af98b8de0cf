wsgi_app = "flask_app:app"  # For Django, use "django_app.wsgi:app".


def post_worker_init(worker: object) -> None:
    import cluster  # An import at the top would run in the master, which keeps its modules after a HUP.

    cluster.start()
