"""Enqueue the tasks that were lost when a process died between its commit and its enqueue."""

from datetime import timedelta
from typing import Any

from django.core.management.base import BaseCommand
from django.utils.timezone import now

from mailsite.models import Order
from mailsite.tasks import app, confirm

OVERDUE = timedelta(minutes=1)
"""An order is normally confirmed within this time."""
BATCH = 500


class Command(BaseCommand):
    """Run this command every few minutes, for example from cron."""

    help = "Enqueue a confirmation for each overdue order."

    def handle(self, *args: Any, **options: Any) -> None:
        """Enqueue with the orders' ids, so that existing tasks are not duplicated."""
        late = Order.objects.filter(is_confirmed=False, ordered_at__lt=now() - OVERDUE)[:BATCH]
        jobs = app.enqueue_many([confirm.options(id=each.id).draft(each.id) for each in late])
        self.stdout.write(f"{sum(bool(job.created) for job in jobs)} enqueued")
