"""What the processes of `manage.py raftq_worker` import: Django first, then the App."""

import os
from importlib import import_module

import django

from raftq.worker import App
from raftq.worker.apps.loading import load_app

django.setup()
_target = os.environ.get("DJANGO_RAFTQ_WORKER", "default")
app: App = (
    load_app(_target)
    if ":" in _target
    else import_module("raftq.django.interface").tasks.task_backends[_target].app
)
