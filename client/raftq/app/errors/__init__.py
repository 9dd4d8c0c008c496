"""The exceptions of the App API.

Tasks raise `RetryLater` and `DoNotRetry`. The errors that raftq raises to a caller derive from
`RaftqError`, and errors from the cluster keep their own types.
"""

from raftq.app.errors.exceptions import CancelRequested as CancelRequested
from raftq.app.errors.exceptions import CodecError as CodecError
from raftq.app.errors.exceptions import DoNotRetry as DoNotRetry
from raftq.app.errors.exceptions import InvalidArguments as InvalidArguments
from raftq.app.errors.exceptions import InvalidStep as InvalidStep
from raftq.app.errors.exceptions import InvalidTask as InvalidTask
from raftq.app.errors.exceptions import LimitReached as LimitReached
from raftq.app.errors.exceptions import NotRunning as NotRunning
from raftq.app.errors.exceptions import ResultTimeout as ResultTimeout
from raftq.app.errors.exceptions import RetryLater as RetryLater
from raftq.app.errors.exceptions import RunFailed as RunFailed
from raftq.app.errors.exceptions import StepTimeout as StepTimeout
from raftq.app.errors.exceptions import StoreUnavailable as StoreUnavailable
from raftq.app.errors.exceptions import Suspended as Suspended
from raftq.app.errors.exceptions import TaskFailed as TaskFailed
from raftq.app.errors.exceptions import TimeLimitExceeded as TimeLimitExceeded
from raftq.app.errors.exceptions import UndecodableValue as UndecodableValue
from raftq.app.errors.exceptions import UnknownTaskName as UnknownTaskName
from raftq.app.errors.exceptions import UnreadablePayload as UnreadablePayload
from raftq.app.errors.exceptions import UnreadableResult as UnreadableResult
from raftq.app.errors.exceptions import UnstorableResult as UnstorableResult
from raftq.app.errors.exceptions import WaitTimeout as WaitTimeout
from raftq.app.errors.warnings import AmbiguousKeyWarning as AmbiguousKeyWarning
from raftq.app.errors.warnings import ArgumentChangedWarning as ArgumentChangedWarning
from raftq.app.errors.warnings import LostDataWarning as LostDataWarning

# isort: split
# Released programs can import these names from here too.
from raftq.app.errors.groups import never_retried as never_retried
from raftq.app.errors.groups import represents_group as represents_group
from raftq.app.errors.mro_internals import WithoutException as WithoutException
from raftq.app.errors.remote_error import RemoteError as RemoteError
from raftq.client.arguments.iterables import strings as strings
from raftq.client.arguments.times import milliseconds as milliseconds
from raftq.protocol.errors import InvalidRequest as InvalidRequest
from raftq.protocol.errors import PayloadTooLarge as PayloadTooLarge
from raftq.protocol.errors import RaftqError as RaftqError
from raftq.protocol.fields import TaskState as TaskState
