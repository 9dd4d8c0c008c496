"""An option is never ignored because of its position or because it is repeated."""

import pytest
from tests.support.command_tree import commands
from tests.support.real_nodes.clusters import raftq_inside

from raftq.cli import output

GROUPS = [name for name, command in commands().items() if name and hasattr(command, "commands")]
OPTIONS = ["-a 127.0.0.1:1", "--address=127.0.0.1:1", "--timeout 10s", "--json", "--group 0"]


class Connected(Exception):
    pass


@pytest.fixture(autouse=True)
def without_connections(monkeypatch, tmp_path):
    def run(*_):
        raise Connected

    monkeypatch.setattr(output, "run", run)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("group", GROUPS)
def test_an_option_before_a_subcommand_is_rejected(group):
    for subcommand in commands()[group].commands:
        for option in OPTIONS if group == "cluster" else OPTIONS[:1]:
            ended = raftq_inside(group, *option.split(), subcommand)
            assert ended.code == 2 and option.split()[0].partition("=")[0] in ended.err, subcommand


def test_a_member_is_not_removed_from_the_default_cluster_instead_of_the_given_one():
    ended = raftq_inside("cluster", "-a", "127.0.0.1:1", "remove", "n1")
    assert ended.code == 2 and "after `remove`" in ended.err


@pytest.mark.parametrize("line", ["cluster -a 127.0.0.1:1", "cluster remove n1", "backup --json f"])
def test_the_environment_and_the_options_of_a_shortcut_are_accepted(line):
    with pytest.raises(Connected):
        raftq_inside(*line.split(), RAFTQ_ADDRESSES="127.0.0.1:1")


def test_a_filter_with_two_values_is_rejected_instead_of_using_the_last():
    for parameter in commands()["task cancel"].params:
        option = parameter.opts[0]
        if getattr(parameter, "rich_help_panel", None) == "Filters" and option != "--state":
            ended = raftq_inside("task", "cancel", option, "1", option, "2", "--yes")
            assert ended.code == 2 and option in ended.err
            with pytest.raises(Connected):
                raftq_inside("task", "cancel", option, "1", option, "1", "--yes")
