import json

from django.conf import settings
from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.views import View

from .models import FailedTask, Order, Product
from .tasks import create_invoice


class OrderView(View):
    def get(self, request, order_id):
        order = get_object_or_404(Order, id=order_id)
        return JsonResponse({"invoices": order.invoices.count()})

    @transaction.atomic
    def put(self, request, order_id):
        """Create the order unless it exists, and request its invoice."""
        products = Product.objects.all()
        if settings.BUG != "lost-update":
            products = products.select_for_update()
        product = products.get(name=json.loads(request.body)["product"])
        order, is_new = Order.objects.get_or_create(id=order_id, defaults={"product": product})
        if is_new:
            product.stock -= 1
            product.save()
        if settings.BUG == "task-before-commit":
            create_invoice.delay(order.id)
        else:
            create_invoice.delay_on_commit(order.id)
        return JsonResponse({"id": order.id})


def show_product(request, name):
    return JsonResponse({"stock": get_object_or_404(Product, name=name).stock})


def list_failed_tasks(request):
    return JsonResponse({"errors": [task.error for task in FailedTask.objects.all()]})
