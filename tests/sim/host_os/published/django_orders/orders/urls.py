from django.urls import path

from . import views

urlpatterns = [
    path("orders/<order_id>", views.OrderView.as_view()),
    path("products/<name>", views.show_product),
    path("failed-tasks", views.list_failed_tasks),
]
