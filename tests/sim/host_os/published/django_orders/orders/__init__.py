"""A Django project that takes orders, and invoices them in a Celery task. ``ORDERS_BUG`` plants a bug."""

from .celery import app as celery_app

__all__ = ["celery_app"]
