from celery import shared_task
from celery.exceptions import Reject
from celery.signals import task_failure
from django.conf import settings
from django.db import InterfaceError, InternalError, OperationalError, transaction

from .models import FailedTask, Invoice, Order

CONNECTION_ERRORS = (InterfaceError, InternalError, OperationalError)


@shared_task(autoretry_for=CONNECTION_ERRORS, max_retries=None, default_retry_delay=2)
def create_invoice(order_id):
    with transaction.atomic():
        order = Order.objects.select_for_update().get(id=order_id)
        if settings.BUG == "task-not-idempotent" or not order.invoices.exists():
            Invoice.objects.create(order=order)


@task_failure.connect
def record_failure(exception, **_):
    # Celery rejects a task if it cannot send the retry to Redis, as in a partition from both servers. The
    # customer then repeats the order, as after any other lost task.
    if not isinstance(exception, Reject):
        FailedTask.objects.create(error=repr(exception))
