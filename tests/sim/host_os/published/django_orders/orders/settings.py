import os

#: "lost-update", "task-before-commit", "task-not-idempotent", or empty for the correct project.
BUG = os.environ.get("ORDERS_BUG", "")

SECRET_KEY = "only for tests"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["orders"]
ROOT_URLCONF = "orders.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
TIME_ZONE = "UTC"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": "db",
        "NAME": "postgres",
        "USER": "postgres",
        # The timeout releases the row locks of a client that has lost power.
        "OPTIONS": {"connect_timeout": 5, "options": "-c idle_in_transaction_session_timeout=10s"},
    }
}

CELERY_BROKER_URL = "redis://redis"
CELERY_BROKER_TRANSPORT_OPTIONS = {"visibility_timeout": 10, "socket_timeout": 5, "socket_connect_timeout": 5}
CELERY_TASK_ACKS_LATE = True
