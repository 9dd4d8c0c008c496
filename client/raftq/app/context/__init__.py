"""`current()`, through which a running task inspects and controls its attempt.

Executors create the context and install it with `running_as` in the asyncio task, thread or child
process that runs the function.
"""

from raftq.app.context.context import Context as Context
from raftq.app.context.context import FollowUp as FollowUp
from raftq.app.context.context import current as current
from raftq.app.context.context import running_as as running_as
