"""The command line omits the parts of a node's messages that are meant for programs."""

from raftq.cli.output import error_sentence
from raftq.protocol.errors import NoLeader
from raftq.server.retries import _unknown


def test_an_unknown_outcome_is_printed_without_the_advice_to_reuse_ids():
    error = _unknown(NoLeader("there is no leader"))
    assert " ids" in error.message
    sentence = error_sentence(error)
    assert " ids" not in sentence
    assert sentence.endswith("(there is no leader) [commit_timeout]")
