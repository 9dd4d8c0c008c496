"""Managing tasks, queues, limits and quotas from the command line, against a real cluster."""

import json
import re
from collections.abc import Generator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.shells import Shell, Terminal

from raftq.local_cluster import LocalCluster
from raftq.worker import App


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pytest.fixture
def shell(cluster: LocalCluster) -> Shell:
    return Shell(cluster)


# ---------------------------------------------------------------- enqueue


def in_days(days: int) -> str:
    """Return a midnight in the future, in local time."""
    day = datetime.now().date() + timedelta(days=days)
    return day.isoformat()


def milliseconds(timestamp: str) -> int:
    return round(datetime.fromisoformat(timestamp).timestamp() * 1_000)


def test_every_enqueue_option_reaches_the_task(shell: Shell) -> None:
    parent = shell.enqueue("--delay", "1h")
    given = {
        "--max-crashes": "3",
        "--expires": "2h",
        "--expires-at": in_days(60),
        "--backoff": "1s linear max 10m jitter 5",
        "--unique-key": f"u-{parent}",
        "--on-conflict": "existing",
        "--unique-for": "1d",
        "--order-key": "o",
        "--limit-key": "l",
        "--fair-key": "f",
        "--depends-on": parent,
        "--on-parent-failure": "run",
        "--result-ttl": "3d",
        "--confirm-within": "30m",
        "--check-queue": "check",
    }
    more = ("--max-attempts", "7", "--priority", "2", "--at", in_days(30))
    task_id = shell.enqueue(*(word for pair in given.items() for word in pair), *more)
    found = shell.json("task", "show", task_id)
    backoff = {"base_ms": 1_000, "kind": "linear", "max_ms": 600_000, "jitter_percent": 5}
    assert found["options"] == {
        "crashes_max": 3,
        "expires_after_ms": 7_200_000,
        "expires_at_ms": milliseconds(in_days(60)),
        "backoff": backoff,
        "unique_key": f"u-{parent}",
        "on_conflict": "existing",
        "unique_ms": 86_400_000,
        "order_key": "o",
        "limit_key": "l",
        "fair_key": "f",
        "depends_on": [parent],
        "on_parent_failure": "run",
        "result_ttl_ms": 259_200_000,
        "confirm_within_ms": 1_800_000,
        "check_queue": "check",
    }
    assert (found["attempts_max"], found["priority"]) == (7, 2)
    assert found["not_before_at_ms"] == milliseconds(in_days(30))
    shown = shell.words("task", "show", task_id)
    assert "1s linear max 10m jitter 5" in shown and parent in shown and "expires" in shown
    shell.words("task", "confirm", task_id)
    existing = ("--unique-key", f"u-{parent}", "--on-conflict", "existing")
    again = shell("enqueue", shell.queue, "y", *existing)
    assert (again.out.strip(), again.code) == (task_id, 0) and "already exists" in again.err


def test_taken_unique_key_is_a_conflict_with_advice(shell: Shell) -> None:
    shell.enqueue("--unique-key", shell.queue)
    stderr = shell.refused("enqueue", shell.queue, "y", "--unique-key", shell.queue, code=6)
    assert "key_taken" in stderr and "--on-conflict existing" in stderr


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("enqueue", "q", "x", "--at", "tomorrow"), "invalid timestamp 'tomorrow'"),
        (("enqueue", "q", "x", "--backoff", "slow"), "'slow'"),
        (("enqueue", "q", "x", "--backoff", "1s cubic"), "invalid backoff"),
        (("enqueue", "q", "x", "--on-conflict", "ignore"), "reject"),
        (("enqueue", "q", "x", "--depends-on", "1 "), "--depends-on"),
        (("enqueue", "q", "x", "--expires", "never"), "invalid duration 'never'"),
        (("queue", "set", "q"), "--concurrency 5"),
        (("queue", "set", "q", "--rate", "fast"), "--rate: invalid rate 'fast'"),
        (("queue", "set", "q", "--concurrency", "few"), "--concurrency: invalid number 'few'"),
        (("queue", "set", "q", "--payload-bytes-max", "1G"), "invalid size '1G'"),
        (("queue", "set", "q", "--fair-weight", "gold"), "invalid weight 'gold'"),
        (("queue", "set", "q", "--create", "--fair-weight", "gold=0"), "at least 1"),
        (("queue", "set", "q", "--create", "--concurrency", "0"), "at least 1"),
        (("limit", "set", "k"), "--concurrency, --rate"),
        (("quota", "set"), "--max-tasks"),
        (("task", "edit", str(UUID(int=1))), "--delay, --at or --priority"),
        (("task", "edit", str(UUID(int=1)), "--at", "x"), "invalid timestamp 'x'"),
        (("task", "list", "--state", "asleep"), "'asleep'"),
        (("task", "list", "--before", "x"), "or an age such as '1h'"),
        (("task", "cancel"), "--queue mail"),
        (("task", "cancel", str(UUID(int=1)), "--queue", "q"), "not both"),
        (("task", "cancel", str(UUID(int=1)), "--dry-run"), "--dry-run"),
        (("task", "why", "no-id "), "invalid task id 'no-id '"),
        (("task", "list", "--statee", "dead"), "--state"),
        (("task", "shwo", "x"), "'show'"),
        (("queue", "pasue", "x"), "'pause'"),
    ],
)
def test_bad_arguments_are_usage_errors_that_name_what_is_wrong(
    shell: Shell, arguments: tuple[str, ...], named: str
) -> None:
    stderr = shell.refused(*arguments, code=2)
    assert named in " ".join(stderr.split()) and "Traceback" not in stderr


# ---------------------------------------------------------------- tasks


def test_a_task_is_cancelled_retried_and_edited_by_its_id(shell: Shell) -> None:
    task_id = shell.enqueue("--delay", "1h")
    assert shell.words("task", "edit", task_id, "--delay", "0", "--priority", "1") == "ready\n"
    assert shell.words("task", "edit", task_id, "--at", in_days(30)) == "scheduled\n"
    assert shell.words("task", "retry", task_id) == "ready\n", "a scheduled one starts now"
    assert shell.words("task", "cancel", task_id) == "cancelled\n"
    assert shell.words("task", "cancel", task_id) == "cancelled\n", "it is idempotent"
    assert "conflict" in shell.refused("task", "edit", task_id, "--delay", "1s", code=6)
    assert "conflict" in shell.refused("task", "retry", task_id, code=6)
    dead = shell.die()
    assert shell.words("task", "retry", dead) == "ready\n"
    found = shell.json("task", "show", dead)
    assert (found["state"], found["failures"]) == ("ready", 0)


def test_a_task_shows_its_call_and_the_whole_of_its_last_error(
    shell: Shell, cluster: LocalCluster
) -> None:
    def invoice(number: int, month: str) -> None: ...

    app = App(cluster.addresses)
    task = app.task(queue=shell.queue, attempts_max=1)(invoice)
    task_id = str(task.options(headers={"by": "shop"}).enqueue(43, month="feb").id)
    shell.words("lease", shell.queue)
    token = str(shell.json("task", "show", task_id)["token"])
    calls = 'Traceback (most recent call last):\n  File "x.py", line 7, in invoice\n    \x1braise'
    shell.words("fail", token, f"ValueError: no such month\n\n{calls}")
    shown = shell.words("task", "show", task_id)
    assert re.search(r"^call +invoice\(43, month='feb'\)$", shown, re.MULTILINE)
    assert "by='shop'" in shown and shown.count("no such month") == 1
    assert shown.endswith("line 7, in invoice\n    \\x1braise\nValueError: no such month\n")
    call = {"task": "invoice", "args": [43], "kwargs": {"month": "feb"}, "headers": {"by": "shop"}}
    assert shell.json("task", "show", task_id)["call"] == call
    app.close()


def test_a_payload_that_no_app_wrote_is_shown_as_text(shell: Shell) -> None:
    task_id = shell.enqueue()
    found = shell.json("task", "show", task_id)
    assert found["call"] is None and found["payload_base64"]
    assert re.search("^payload +[^ ]", shell.words("task", "show", task_id), re.MULTILINE)


def test_each_of_several_task_ids_succeeds_or_fails_independently(shell: Shell) -> None:
    waiting, dead, unknown = shell.enqueue("--delay", "1h"), shell.die(), str(uuid4())
    ended = shell("task", "cancel", waiting, unknown, dead)
    assert ended.code == 3
    assert ended.out == f"{waiting} cancelled\n{dead} cancelled\n"
    assert f"{unknown} [unknown_task]" in ended.err
    found = json.loads(shell("task", "cancel", waiting, unknown, "--json").out)["tasks"]
    assert [each["error"] for each in found] == [None, "unknown_task"]
    other = shell.enqueue()
    assert "invalid task id" in shell.refused("task", "cancel", other, other[:-1], code=2)
    assert shell.state(other) == "ready", "nothing is done when an argument is wrong"


def test_a_prepared_task_is_confirmed(shell: Shell) -> None:
    task_id = shell.enqueue("--confirm-within", "1h")
    assert "unconfirmed" in shell.words("task", "why", task_id)
    assert shell.words("task", "confirm", task_id) == "ready\n"


def test_why_names_the_rule_that_blocks_a_task(shell: Shell) -> None:
    first = shell.enqueue("--order-key", shell.queue)
    second = shell.enqueue("--order-key", shell.queue)
    found = shell.json("task", "why", second)
    assert (found["id"], found["state"]) == (second, "blocked")
    assert found["reasons"][0]["rule"] == "order_key"
    assert f"held by task {first}" in shell.words("task", "why", second)
    later = shell.enqueue("--delay", "1h")
    assert re.search(r"not before \d{4}-.* \(in (59m|1h)", shell.words("task", "why", later))
    shell.words("queue", "pause", shell.queue)
    assert "paused" in shell.words("task", "why", first)


@pytest.mark.parametrize("words", [("show",), ("why",), ("cancel",), ("edit", "--priority", "1")])
def test_mistyped_task_id_gets_a_suggestion(shell: Shell, words: tuple[str, ...]) -> None:
    task_id = shell.enqueue()
    command, *more = words
    wrong = task_id[:-3] + ("f" if task_id[-3] != "f" else "e") + task_id[-2:]
    stderr = shell.refused("task", command, wrong, *more, code=3)
    assert f"did you mean {task_id}?" in stderr
    stderr = shell.refused("task", command, task_id[:23], *more, code=2)
    assert f"did you mean {task_id}?" in stderr


def test_show_waits_for_a_task_to_finish(shell: Shell) -> None:
    task_id = shell.enqueue()
    shell.words("ack", str(shell.leased()["token"]), "--result", "42")
    found = shell.json("task", "show", task_id, "--wait", "30s")
    assert (found["state"], found["result"]) == ("done", "42")
    waiting = shell.enqueue()
    assert shell.json("task", "show", waiting, "--wait", "10ms")["state"] == "ready"


def test_attempts_that_failed_are_shown(shell: Shell) -> None:
    shown = shell.words("task", "show", shell.die())
    (row,) = [line for line in shown.splitlines() if line.startswith("attempt 1")]
    assert row.split()[2] == "failed" and shown.endswith("the last error\nno luck\n")


# ---------------------------------------------------------------- lists


def test_tasks_are_listed_by_filter(shell: Shell) -> None:
    first, second = shell.enqueue("--priority", "1"), shell.enqueue("--fair-key", "gold")
    of_queue = ("task", "list", "--queue", shell.queue)

    def ids(*more: str) -> list[str]:
        return shell.words(*of_queue, "--ids", *more).split()

    assert ids() == [first, second], "in the order of their enqueue"
    assert ids("--priority", "1") == [first]
    assert ids("--fair-key", "gold") == [second]
    assert ids("--state", "dead", "--state", "leased") == []
    assert ids("--after", "1h") == [first, second] and ids("--before", "1h") == []
    soon = (datetime.now().astimezone() + timedelta(hours=1)).isoformat()
    assert ids("--before", soon) == [first, second]
    assert ids("--limit", "1") == [first]
    assert "--limit N or --all" in shell(*of_queue, "--limit", "1").err
    assert shell.json(*of_queue, "--limit", "1")["has_more"] is True
    assert ids("--limit", "1", "--all") == [first, second]
    assert shell.words(*of_queue, "--count") == "2\n"
    assert shell.json(*of_queue, "--count") == {"matched": 2}
    header, *rows = shell.words(*of_queue).splitlines()
    assert " ".join(header.split()) == "task call queue state attempts time worker newest error"
    assert [row.split()[0] for row in rows] == [second, first]


def test_tasks_are_found_by_the_text_of_their_error(shell: Shell) -> None:
    dead = shell.die()
    of_queue = ("task", "list", "--queue", shell.queue, "--ids")
    assert shell.words(*of_queue, "--error", "luck").split() == [dead]
    assert shell(*of_queue, "--error", "other").out == ""
    assert "no luck" in shell.words("task", "list", "--queue", shell.queue)


def test_mistyped_queue_gets_a_suggestion(shell: Shell) -> None:
    shell.enqueue()
    wrong = shell.queue.replace("q-", "p-")
    commands: list[tuple[str, ...]] = [
        ("queue", wrong),
        ("queue", "show", wrong),
        ("queue", "pause", wrong),
        ("queue", "resume", wrong),
        ("queue", "set", wrong, "--concurrency", "1"),
        ("queue", "move", shell.queue, wrong, "--yes"),
        ("task", "list", "--queue", wrong),
    ]
    for verb in ("purge", "retry", "redrive", "discard"):
        commands += [("queue", verb, wrong, how) for how in ("--yes", "--dry-run")]
    for command in commands:
        stderr = shell.refused(*command, code=3)
        assert f"there is no queue {wrong!r} (did you mean {shell.queue!r}?)" in stderr, command
    assert "(did you mean 'list'?)" in shell.refused("queue", "lst", code=3)


# ---------------------------------------------------------------- many tasks


def test_a_dry_run_counts_and_changes_nothing(shell: Shell) -> None:
    shell.die()
    tasks = [shell.enqueue() for _ in range(3)]
    dry = ("--dry-run",)
    assert shell.words("queue", "purge", shell.queue, *dry) == "3 tasks would be cancelled\n"
    for verb in ("retry", "redrive"):
        assert shell.words("queue", verb, shell.queue, *dry) == "1 task would be retried\n"
    assert shell.words("queue", "discard", shell.queue, *dry) == "1 task would be discarded\n"
    chosen = ("task", "cancel", "--queue", shell.queue)
    assert shell.json(*chosen, *dry) == {"tasks": 4, "dry_run": True}
    moved = ("queue", "move", shell.queue, f"{shell.queue}-2", "--create")
    assert shell.words(*moved, *dry) == "4 tasks would be moved\n"
    assert {shell.state(task_id) for task_id in tasks} == {"ready"}
    assert shell(*chosen[:2], "--queue", f"{shell.queue}-2", *dry).code == 3, "not even made"


def test_without_a_terminal_many_tasks_are_changed_only_with_yes(shell: Shell) -> None:
    tasks = [shell.enqueue() for _ in range(2)]
    stderr = shell.refused("queue", "purge", shell.queue, code=2)
    assert "2 tasks will be cancelled" in stderr and "--yes" in stderr and "--dry-run" in stderr
    assert shell.state(tasks[0]) == "ready"
    assert shell.words("queue", "purge", shell.queue, "--yes") == "2 tasks cancelled\n"
    assert {shell.state(task_id) for task_id in tasks} == {"cancelled"}
    assert shell.words("queue", "purge", shell.queue) == "0 tasks cancelled\n", "nothing to ask"


@pytest.mark.parametrize(("answer", "code", "state"), [("y", 0, "cancelled"), ("n", 1, "ready")])
def test_on_a_terminal_the_count_is_confirmed(
    shell: Shell, answer: str, code: int, state: str
) -> None:
    task_id = shell.enqueue()
    addresses = shell.cluster.addresses
    with Terminal("queue", "purge", shell.queue, RAFTQ_ADDRESSES=addresses) as terminal:
        terminal.expect("1 task will be cancelled. Continue? [y/N]")
        terminal.type(f"{answer}\n")
        assert terminal.wait() == code
    assert shell.state(task_id) == state


def test_dead_tasks_are_retried_discarded_and_moved_by_filter(
    shell: Shell,
) -> None:
    dead = [shell.die() for _ in range(4)]
    none = ("--error", "other", "--yes")
    assert shell.words("queue", "retry", shell.queue, *none) == "0 tasks retried\n"
    chosen = ("task", "retry", "--queue", shell.queue, "--error", "luck", "--yes")
    assert shell.words(*chosen) == "4 tasks retried\n"
    for _ in dead:
        shell.words("fail", str(shell.leased()["token"]), "again")
    to = f"{shell.queue}-2"
    assert shell.words("queue", "move", shell.queue, to, "--create", "--yes") == "4 tasks moved\n"
    assert shell.words("queue", "discard", to, "--yes") == "4 tasks discarded\n"
    assert {shell.state(task_id) for task_id in dead} == {"cancelled"}


# ---------------------------------------------------------------- settings


def test_settings_of_a_queue_are_changed_one_by_one(shell: Shell) -> None:
    name = shell.queue
    assert "--create creates it" in shell.refused("queue", "set", name, "--ageing", "0", code=3)
    shown = shell.words("queue", "set", name, "--create", "--concurrency", "5", "--rate", "100/5m")
    fields = dict(line.split(None, 1) for line in shown.splitlines())
    assert (fields["concurrency"], fields["rate"], fields["max-attempts"]) == ("5", "100/5m", "5")
    shell.words("queue", "set", name, "--rate", "10/s burst 20", "--backoff", "5s linear")
    shell.words("queue", "set", name, "--fair-weight", "gold=3", "--fair-weight", "a=b=2")
    shell.words("queue", "set", name, "--fair-weight", "gold=4", "--concurrency", "none")
    settings = shell.json("queue", "show", name)["settings"]
    assert settings["concurrency"] is None and settings["fair_weights"] == {"gold": 4, "a=b": 2}
    assert settings["rate"] == {"count": 10, "per_ms": 1_000, "burst": 20}
    assert settings["backoff"]["kind"] == "linear"
    again = shell("queue", "set", name, "--rate", "10/s burst 20")
    assert (again.code, again.err) == (0, "nothing changed\n")
    shown = shell.words("queue", name)
    assert "10/s burst 20" in shown and "5s linear max 10m jitter 20" in shown and "gold=4" in shown
    shell.words("queue", "set", name, "--fair-weight", "none")
    assert shell.json("queue", name)["settings"]["fair_weights"] == {}


def test_a_queue_is_paused_and_resumed(shell: Shell) -> None:
    shell.enqueue()
    assert shell.words("queue", "pause", shell.queue) == f"{shell.queue} paused\n"
    assert shell.words("queue", "pause", shell.queue) == f"{shell.queue} was already paused\n"
    assert shell.json("lease", shell.queue, code=3) == {"leases": []}
    row = next(line for line in shell.words("queue", "list").splitlines() if shell.queue in line)
    assert row.endswith("paused")
    assert shell.words("queue", "resume", shell.queue) == f"{shell.queue} resumed\n"
    assert shell.leased()["attempt"] == 1
    new = f"{shell.queue}-new"
    assert shell.words("queue", "pause", new, "--create") == f"{new} paused\n"


def test_limit_keeps_omitted_settings_and_can_be_removed(shell: Shell) -> None:
    key = shell.queue
    shell.words("limit", "set", key, "--concurrency", "1")
    shown = shell.words("limit", "set", key, "--rate", "100/s burst 100")
    assert shown.splitlines()[1].split() == [key, "1", "100/s", "burst", "100"]
    for _ in range(2):
        shell.enqueue("--limit-key", key)
    shell.leased()
    assert shell.json("lease", shell.queue, code=3) == {"leases": []}
    row = next(line for line in shell.words("limit", "list").splitlines() if key in line)
    assert row.split()[-2:] == ["1", "1"], "one is leased, one waits"
    stderr = shell.refused("limit", "remove", key[:-1], code=3)
    assert f"did you mean {key!r}" in stderr
    assert shell.words("limit", "remove", key) == "removed\n"
    assert shell.leased()["attempt"] == 1


def test_the_quota_is_set_and_obeyed(shell: Shell) -> None:
    shell.enqueue()
    shown = shell.words("quota", "set", "--max-tasks", "1", "--max-payload-bytes", "1GiB")
    try:
        assert shown.splitlines()[0].split() == ["max-tasks", "1"]
        stderr = shell.refused("enqueue", shell.queue, "x", "--timeout", "2s", code=4)
        assert "queue_full" in stderr and "raftq quota show" in stderr
    finally:
        shown = shell.words(
            "quota", "set", "--tasks-max", "none", "--payload-bytes-max", "none", "--json"
        )
    cleared: Any = {"tasks_max": None, "payload_bytes_max": None, "enqueue_rate": None}
    assert json.loads(shown) == cleared == shell.json("quota", "show")


def test_commands_use_the_addresses_in_raftq_toml(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell.enqueue()
    (tmp_path / "raftq.toml").write_text(f'addresses = "{shell.cluster.addresses}"\n')
    monkeypatch.chdir(tmp_path)
    ended = raftq_inside("queue", "show", shell.queue)
    assert ended.code == 0 and shell.queue in ended.out
