"""Run a cluster of real node processes on this machine, for tests, demos and `raftq dev`."""

from raftq.local_cluster.cluster import NODE_PROGRAM as NODE_PROGRAM
from raftq.local_cluster.cluster import LocalCluster as LocalCluster
from raftq.local_cluster.cluster import NodeProcess as NodeProcess
from raftq.local_cluster.cluster import taken_port as taken_port
from raftq.local_cluster.interrupts import SIGNALS as SIGNALS
from raftq.local_cluster.interrupts import interrupts_held as interrupts_held
from raftq.local_cluster.interrupts import raise_keyboard_interrupts as raise_keyboard_interrupts
from raftq.local_cluster.ports import free_ports as free_ports
from raftq.local_cluster.ports import is_free as is_free

# isort: split
# Released programs can import these names from here too.
from raftq._aliases import released_names as released_names
from raftq.client.arguments.iterables import in_order as in_order
from raftq.common.interpreter import module_command as module_command
from raftq.common.paths import expand_home as expand_home
