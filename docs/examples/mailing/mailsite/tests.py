"""Tests of the site with an in-memory cluster. Run `python manage.py test`."""

from datetime import timedelta
from io import StringIO
from unittest.mock import patch

from django.core import mail
from django.core.management import call_command
from django.db import transaction
from django.test import TestCase
from django.utils.timezone import now

from mailsite.models import Order
from mailsite.tasks import app, confirm
from raftq import NoLeader


class OrdersTest(TestCase):
    """Each test gets a new in-memory cluster."""

    def setUp(self) -> None:
        self.raftq = self.enterContext(app.testing())

    def order(self) -> Order:
        """Place an order through the view."""
        with self.captureOnCommitCallbacks(execute=True):
            response = self.client.post("/orders", {"address": "a@example.org"})
        self.assertEqual(response.status_code, 202)
        return Order.objects.get(pk=response.json()["id"])

    def state(self, order: Order) -> str:
        """Return the state that the site reports for an order."""
        return str(self.client.get(f"/orders/{order.id}").json()["state"])

    def test_an_order_is_confirmed_by_mail(self) -> None:
        order = self.order()
        self.assertEqual(self.state(order), "ready")
        self.raftq.run_pending()
        self.assertEqual(self.state(order), "confirmed")
        self.assertEqual([each.to for each in mail.outbox], [["a@example.org"]])

    def test_an_order_that_is_rolled_back_is_not_confirmed(self) -> None:
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            self.client.post("/orders", {"address": "a@example.org"})
            transaction.set_rollback(True)
        self.assertEqual(self.raftq.enqueued(confirm), [])

    def test_a_rerun_after_a_crash_sends_no_second_mail(self) -> None:
        self.order()
        self.raftq.kill_worker(after_run=True)
        (again,) = self.raftq.run_pending()
        self.assertEqual((again.result, len(mail.outbox)), (False, 1))

    def test_a_lost_enqueue_is_recovered(self) -> None:
        outage = patch("mailsite.views.enqueue_confirmation", side_effect=NoLeader("no leader"))
        with self.assertLogs("django.test", "ERROR"), outage:
            order = self.order()
        self.assertEqual(self.state(order), "accepted")
        self.assertEqual(self.enqueue_forgotten(), "0 enqueued", "the order is not overdue")
        Order.objects.update(ordered_at=now() - timedelta(minutes=2))
        self.assertEqual(self.enqueue_forgotten(), "1 enqueued")
        self.assertEqual(self.enqueue_forgotten(), "0 enqueued", "the task already exists")
        self.raftq.run_pending()
        self.assertEqual(self.state(order), "confirmed")

    def enqueue_forgotten(self) -> str:
        """Run the command and return its output."""
        output = StringIO()
        call_command("enqueue_forgotten", stdout=output)
        return output.getvalue().strip()
