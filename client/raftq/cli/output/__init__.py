"""What the commands print: results, errors, help, and the text of tasks and settings.

The package exports what every command needs, such as `output.notify` and the exit statuses.
"""

from raftq.cli.output.printing import EXIT_CONFLICT as EXIT_CONFLICT
from raftq.cli.output.printing import EXIT_FAILED as EXIT_FAILED
from raftq.cli.output.printing import EXIT_INTERRUPTED as EXIT_INTERRUPTED
from raftq.cli.output.printing import EXIT_NOT_FOUND as EXIT_NOT_FOUND
from raftq.cli.output.printing import EXIT_TIMEOUT as EXIT_TIMEOUT
from raftq.cli.output.printing import EXIT_UNAVAILABLE as EXIT_UNAVAILABLE
from raftq.cli.output.printing import EXIT_USAGE as EXIT_USAGE
from raftq.cli.output.printing import Advice as Advice
from raftq.cli.output.printing import abort as abort
from raftq.cli.output.printing import counted as counted
from raftq.cli.output.printing import error_sentence as error_sentence
from raftq.cli.output.printing import exit_code as exit_code
from raftq.cli.output.printing import exit_on_error as exit_on_error
from raftq.cli.output.printing import json_of as json_of
from raftq.cli.output.printing import notify as notify
from raftq.cli.output.printing import notify_unchanged as notify_unchanged
from raftq.cli.output.printing import print_fields as print_fields
from raftq.cli.output.printing import print_json as print_json
from raftq.cli.output.printing import print_result as print_result
from raftq.cli.output.printing import print_state as print_state
from raftq.cli.output.printing import printable as printable
from raftq.cli.output.printing import run as run
from raftq.cli.output.printing import safe as safe
from raftq.cli.output.terminal import print_table as print_table
