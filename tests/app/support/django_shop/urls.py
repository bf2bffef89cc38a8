"""Views that enqueue a task, and then fail or not."""

from django.db import transaction
from django.http import JsonResponse
from django.tasks import exceptions
from django.urls import path

from .tasks import store


def order(request, name):
    id = store.enqueue(name).id
    if name.startswith("refused"):
        raise ValueError(name)
    return JsonResponse({"id": id})


@transaction.non_atomic_requests
@transaction.non_atomic_requests(using="second")
async def result(request, id):
    try:
        found = await store.aget_result(id)
    except exceptions.TaskResultDoesNotExist:
        return JsonResponse({"status": "missing"})
    return JsonResponse({"status": found.status})


urlpatterns = [path("order/<name>", order), path("result/<id>", result)]
