from django.db import models


class Product(models.Model):
    name = models.TextField(primary_key=True)
    stock = models.IntegerField()


class Order(models.Model):
    id = models.TextField(primary_key=True)  # chosen by the client, so that it can repeat a request
    product = models.ForeignKey(Product, models.PROTECT)


class Invoice(models.Model):
    order = models.ForeignKey(Order, models.PROTECT, related_name="invoices")


class FailedTask(models.Model):
    """A task that an operator must look at."""

    error = models.TextField()
