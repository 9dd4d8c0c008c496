"""An option is never silently ignored because of its position or because it is repeated."""

import pytest
from tests.support.command_tree import commands
from tests.support.real_nodes.clusters import raftq_inside

from raftq.cli import output
from raftq.cli.inputs import filters

GROUPS = [name for name, command in commands().items() if name and hasattr(command, "commands")]


class Connected(Exception):
    pass


@pytest.fixture(autouse=True)
def without_connections(monkeypatch, tmp_path):
    def run(*_):
        raise Connected

    monkeypatch.setattr(output, "run", run)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("group", sorted(set(GROUPS) - {"cluster"}))
def test_an_option_before_a_subcommand_is_rejected(group):
    for subcommand in commands()[group].commands:
        ended = raftq_inside(group, "-a", "127.0.0.1:1", subcommand)
        assert ended.code == 2 and "-a" in ended.err, subcommand


@pytest.mark.parametrize(
    "options", ["-a given:1", "--json --address=given:1", "--timeout 10s -a given:1 --group 0"]
)
def test_a_member_is_removed_from_the_cluster_that_precedes_the_subcommand(monkeypatch, options):
    def run(common, _body):
        raise Connected(common.address)

    monkeypatch.setattr("raftq.cli.inputs.options.CommonOptions.run", run)
    with pytest.raises(Connected, match="given:1"):
        raftq_inside("cluster", *options.split(), "remove", "n1", RAFTQ_ADDRESSES="default:1")


@pytest.mark.parametrize("line", ["cluster -a 127.0.0.1:1", "cluster remove n1", "backup --json f"])
def test_the_environment_and_the_options_of_a_shortcut_are_accepted(line):
    with pytest.raises(Connected):
        raftq_inside(*line.split(), RAFTQ_ADDRESSES="127.0.0.1:1")


@pytest.mark.parametrize("option", ["--text", "--signal"])
def test_a_new_filter_with_two_values_is_rejected(option):
    ended = raftq_inside("task", "cancel", option, "1", option, "2", "--yes")
    assert ended.code == 2 and option in ended.err
    with pytest.raises(Connected):
        raftq_inside("task", "cancel", option, "1", option, "1", "--yes")


def test_a_released_filter_uses_its_last_value_with_a_warning(capsys):
    assert filters._keywords(queue=["a", "b"]) == {"queue": "b"}
    assert "--queue" in capsys.readouterr().err
