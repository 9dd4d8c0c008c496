"""The help shows one name for each action, and the other released names still work."""

import inspect
import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest
from tests.support.command_tree import commands
from tests.support.real_nodes.clusters import raftq_inside

from raftq.cli.output import usage

ROOT = Path(__file__).parents[3]
HIDDEN_COMMANDS = {"status", "task names", "queue retry", "queue redrive"}


def test_the_help_lists_every_command_except_the_aliases():
    assert {name for name, command in commands().items() if command.hidden} == HIDDEN_COMMANDS
    for group in ("", "task", "queue"):
        text = raftq_inside(*group.split(), "--help").out
        listed = {f"{group} {name}".strip() for name in re.findall(r"^│ ([a-z-]+) ", text, re.M)}
        children = {name for name in commands() if name.rpartition(" ")[0] == group}
        assert listed & commands().keys() == children - HIDDEN_COMMANDS


def test_no_function_is_shown_under_two_names():
    shown = [command for command in commands().values() if command.callback and not command.hidden]
    descriptions = Counter(inspect.getdoc(command.callback) for command in shown)
    assert [text for text, count in descriptions.items() if count > 1] == []


@pytest.mark.parametrize(
    ("command", "shown", "hidden"),
    [
        ("enqueue", "--max-attempts", "--attempts-max"),
        ("enqueue", "--max-crashes", "--crashes-max"),
        ("queue set", "--max-payload-bytes", "--payload-bytes-max"),
        ("quota set", "--max-tasks", "--tasks-max"),
        ("schedule set", "--max-attempts", "--attempts-max"),
        ("worker", "--max-child-memory", "--child-memory-max"),
        ("worker", "--max-child-tasks", "--child-tasks-max"),
        ("worker", "-q", "-Q"),
        ("bench", "--directory", "--folder"),
    ],
)
def test_an_option_is_shown_under_one_name_and_accepts_both(command, shown, hidden):
    words = raftq_inside(*command.split(), "--help", COLUMNS="200").out.split()
    assert shown in words and not any(hidden in word for word in words)
    parser = commands()[command]
    settings = {"resilient_parsing": True, "token_normalize_func": usage.spelling}
    absent, new, old = (
        parser.make_context(command, arguments, **settings).params
        for arguments in ([], [shown, "7"], [hidden, "7"])
    )
    assert old == new != absent


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("raftq sta", {"stats"}),
        ("raftq queue re", {"resume"}),
        ("raftq task retry --si", {"--since", "--signal"}),
    ],
)
def test_completion_offers_the_shown_names(typed, offered):
    line = {"COMP_WORDS": typed, "COMP_CWORD": str(typed.count(" "))}
    assert set(raftq_inside(_RAFTQ_COMPLETE="complete_bash", **line).out.split()) == offered


def test_messages_and_the_manual_suggest_only_shown_names():
    hidden = re.compile(
        rf"raftq ({'|'.join(HIDDEN_COMMANDS)})\b|raftq backup (?!take|verify)\S+\.backup"
    )
    patterns = ("README.md", "docs/**/*.md", "c*/raftq/**/*.py", "cluster/dashboard/src/*.js")
    exempt = ("changelog.md", "older-releases.md")  # These list the older spellings.
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    assert len(paths) > 100
    mentions = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in paths
        if path.name not in exempt and "decisions" not in path.parts
        for match in hidden.finditer(path.read_text())
    ]
    assert mentions == []


@pytest.mark.slow
@pytest.mark.parametrize("word", ["", "a b", "it's $HOME", "tab\tand\x1b[31m 'é' \\n\u202e"])
def test_a_shell_reads_the_values_of_a_suggested_command_unchanged(word):
    line = usage.suggestion("search", {"--error-group": word, "--name": None}, "")
    assert line.isprintable()
    script = f'raftq() {{ printf "%s|" "$@"; }}\n{line}'
    printed = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout
    assert printed.decode() == f"search|--error-group|{word}|"
