"""The site's App and its tasks."""

from uuid import UUID

from django.core.mail import send_mail

from mailsite.models import Order
from raftq import App
from raftq.django import DjangoHook

# The hook closes stale database connections. This site does not use two-phase enqueues.
app = App(hooks=[DjangoHook(two_phase=[])])


@app.task(queue="orders", timeout="30s")
def confirm(order_id: UUID) -> bool:
    """Confirm an order. A task can run twice, so skip an order that is already confirmed."""
    order = Order.objects.get(pk=order_id)
    if order.is_confirmed:
        return False
    send_mail("Your order", f"We have order {order_id}.", "shop@example.org", [order.address])
    order.is_confirmed = True
    order.save(update_fields=["is_confirmed"])
    return True
