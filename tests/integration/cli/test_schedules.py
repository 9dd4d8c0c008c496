"""Schedules from a shell, against a real cluster."""

from collections.abc import Generator
from datetime import UTC, datetime

import pytest
from tests.support.real_nodes.clusters import raftq_inside, wait_until
from tests.support.real_nodes.shells import Shell

from raftq.local_cluster import LocalCluster

DAILY = ("--cron", "30 2 * * *", "--timezone", "Europe/Berlin")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pytest.fixture
def shell(cluster: LocalCluster) -> Shell:
    return Shell(cluster)


def test_schedule_is_set_once_and_fires(shell: Shell) -> None:
    name = shell.queue
    every = ("schedule", "set", name, name, "hello", "--every", "1s", "--priority", "2")
    assert shell.words(*every).startswith(f"{name} set, next ")
    assert shell.words(*every).startswith(f"{name} unchanged, next ")
    wait_until(lambda: shell.json("schedule", "show", name)["runs"] > 0)
    fields = shell.json("schedule", "show", name)
    status = shell.json("status", fields["last_task"])
    assert (status["queue"], status["priority"]) == (name, 2)
    shown = shell.words("schedule", "show", name)
    words = dict(line.split(None, 1) for line in shown.splitlines())
    assert (words["payload"], words["when"], words["priority"]) == ("hello", "every 1s", "2")
    assert shell.words("schedule", "delete", name) == f"{name} deleted\n"


def test_every_schedule_option_is_shown(shell: Shell) -> None:
    policies = ("--missed", "all", "--overlap", "skip", "--jitter", "1m", "--attempts-max", "3")
    options = ("--expires", "1h", "--backoff", "5s fixed", "--unique-key", "u")
    keys = ("--on-conflict", "replace", "--limit-key", "l", "--fair-key", "f", "--paused")
    shell.words("schedule", "set", shell.queue, "q", "x", *DAILY, *policies, *options, *keys)
    fields = shell.json("schedule", "show", shell.queue)
    assert (fields["cron"], fields["timezone"]) == ("30 2 * * *", "Europe/Berlin")
    assert (fields["missed"], fields["overlap"], fields["jitter_ms"]) == ("all", "skip", 60_000)
    assert (fields["attempts_max"], fields["paused"], fields["next_at_ms"]) == (3, True, None)
    assert fields["options"].pop("backoff")["kind"] == "fixed"
    assert fields["options"] == {
        "expires_after_ms": 3_600_000,
        "unique_key": "u",
        "on_conflict": "replace",
        "limit_key": "l",
        "fair_key": "f",
    }
    words = shell.words("schedule", "show", shell.queue)
    for each in ("30 2 * * * (Europe/Berlin)", "unique key", "max attempts", "jitter", "paused"):
        assert each in words
    (row,) = [line for line in shell.words("schedule", "list").splitlines() if shell.queue in line]
    assert "paused" in row


def test_paused_schedule_has_no_ticks_until_it_is_resumed(shell: Shell) -> None:
    name = shell.queue
    shell.words("schedule", "set", name, "q", "x", *DAILY)
    assert shell.words("schedule", "pause", name) == f"{name} paused\n"
    assert shell.words("schedule", "pause", name) == f"{name} was already paused\n"
    ended = shell("schedule", "next", name)
    assert (ended.code, ended.out, ended.err) == (0, "", f"{name} is paused\n")
    assert shell.words("schedule", "resume", name).startswith(f"{name} resumed, next ")
    assert shell.words("schedule", "resume", name).startswith(f"{name} was not paused, next ")


def test_next_ticks_are_shown_in_the_zone_of_the_schedule(shell: Shell) -> None:
    name = shell.queue
    shell.words("schedule", "set", name, "q", "x", *DAILY)
    lines = shell.words("schedule", "next", name, "-n", "3").splitlines()
    assert [line[11:19] for line in lines] == ["02:30:00"] * 3 or "03:00:00" in "".join(lines)
    assert all("  in " in line for line in lines)
    fields = shell.json("schedule", "show", name)
    assert shell.json("schedule", "next", name)["next_at_ms"][0] == fields["next_at_ms"]


def test_expression_is_tried_out_without_a_cluster() -> None:
    ended = raftq_inside("schedule", "next", "--cron", "0 0 29 2 *", "-n", "2", "--json")
    assert ended.code == 0, ended.err
    assert '"timezone": "UTC"' in ended.out
    year = datetime.now(UTC).year
    shown = raftq_inside("schedule", "next", "--cron", "0 0 29 2 *").out
    assert all(int(line[:4]) >= year and "-02-29 00:00" in line for line in shown.splitlines())
    assert "-01-01 00:00" in raftq_inside("schedule", "next", "--cron", "@yearly").out


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (("set", "s", "q", "x"), 2, "either cron"),
        (("set", "s", "q", "x", "--cron", "0 25 * * *"), 2, "bad hour; write five fields"),
        (("set", "s", "q", "x", *DAILY[:2], "-z", "Berlin"), 2, "did you mean Europe/Berlin?"),
        (("set", "s", "q", "x", "--every", "1ms"), 2, "every is too short: at least 1s"),
        (("next", "--cron", "1 2 3"), 2, "it has 3 fields"),
        (("next",), 2, "a schedule's name or --cron"),
        (("show", "nowhere"), 3, "there is no schedule 'nowhere'"),
        (("pause", "nowhere"), 3, "`raftq schedule list` shows all"),
        (("delete", "nowhere"), 3, "there is no schedule 'nowhere'"),
    ],
)
def test_invalid_arguments_are_reported(
    shell: Shell, arguments: tuple[str, ...], code: int, words: str
) -> None:
    assert words in " ".join(shell.refused("schedule", *arguments, code=code).split())


def test_mistyped_name_gets_the_nearest_one(shell: Shell) -> None:
    shell.words("schedule", "set", "nightly-report", "q", "x", *DAILY)
    stderr = shell.refused("schedule", "show", "nightly-reprot", code=3)
    assert "did you mean 'nightly-report'?" in stderr
    shell.words("schedule", "delete", "nightly-report")


def test_empty_list_suggests_a_command(tmp_path_factory: pytest.TempPathFactory) -> None:
    with LocalCluster(tmp_path_factory.mktemp("empty"), size=1) as running:
        ended = Shell(running)("schedule", "list")
    assert (ended.code, ended.out) == (0, "")
    assert "`raftq schedule set` creates one" in ended.err
