"""Hooks that run around every enqueue and every attempt: `App(hooks=[…])`."""

from raftq.app.context import Context as Context
from raftq.app.errors.frozen import entered as entered
from raftq.app.hooks.hook import AnyContext as AnyContext
from raftq.app.hooks.hook import Failure as Failure
from raftq.app.hooks.hook import Hook as Hook
from raftq.app.hooks.hook import Place as Place
from raftq.app.hooks.hook import warn_of_async_methods as warn_of_async_methods
from raftq.app.tasks.drafts import Outgoing as Outgoing
