"""The module that `manage.py raftq_worker` processes import. It sets up Django, then the App."""

import os
from importlib import import_module

import django

from raftq.app.application.loading import load_app
from raftq.worker import App

django.setup()
_target = os.environ.get("DJANGO_RAFTQ_WORKER", "default")
app: App = (
    load_app(_target)
    if ":" in _target
    else import_module("raftq.django.interface").task_backends[_target].app
)
