"""The views that create and show orders."""

from uuid import UUID

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from mailsite.models import Order
from mailsite.tasks import confirm
from raftq import UnknownTask


@csrf_exempt
@require_POST
@transaction.atomic
def post_order(request: HttpRequest) -> JsonResponse:
    """Create an order, and enqueue its confirmation after the commit."""
    order = Order.objects.create(address=request.POST["address"])
    # With `robust`, an outage is logged instead of failing a request that has already committed.
    # Pass a function: some versions of Django cannot log the failure of a `functools.partial`.
    transaction.on_commit(lambda: enqueue_confirmation(order), robust=True)
    return JsonResponse({"id": order.id}, status=202)


def enqueue_confirmation(order: Order) -> None:
    """Enqueue with the order's id, so that repeated calls are deduplicated."""
    confirm.options(id=order.id).enqueue(order.id)


async def get_order(request: HttpRequest, id: UUID) -> JsonResponse:
    """Return the state of an order."""
    order = await Order.objects.filter(pk=id).afirst()
    if order is None:
        return JsonResponse({"detail": "there is no such order"}, status=404)
    if order.is_confirmed:
        return JsonResponse({"state": "confirmed"})
    try:
        status = await confirm.job(id).astatus()
    except UnknownTask:  # The order is committed but not enqueued. See `enqueue_forgotten`.
        return JsonResponse({"state": "accepted"})
    return JsonResponse({"state": status.state})
