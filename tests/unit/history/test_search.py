"""What the text of a search matches. `searched` checks each answer in memory and in the history."""

import functools
import json
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
from google_crc32c import value as crc32c
from tests.support.fakes.recorded_history import OpenStore, Recording
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.searches import searched
from tests.support.state_machine.machines import task_id

from raftq import App, FailedTask, Secret
from raftq.client.consuming.foreign import wrap
from raftq.history import tasks
from raftq.protocol.commands import Enqueue
from raftq.protocol.history import Coverage, SearchCall
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.search.query import FOLDED_TO_ASCII, fold
from raftq.server.history import answers

app = App()


@dataclass
class Parcel:
    weight: int
    city: str


@app.task
def ship(order: int, quantity: int = 1, note: Any = None) -> None: ...


@app.task
def send(parcel: Parcel, pin: Secret[int]) -> None: ...


def call(task, *args, **kwargs):
    return task.draft(*args, **kwargs).new_task.payload


def check(payloads, expected, options=None):
    assert searched(payloads, expected, options) == expected


def check_values(values, expected):
    """Check which values are found when each is the only argument of a task."""
    found = searched([payload("f", each) for each in values], expected)
    assert {text: [values[at] for at in found[text]] for text in found} == expected


def test_a_parameter_is_found_whether_it_was_passed_by_position_or_by_keyword():
    calls = [call(ship, 17), call(ship, order=17), call(ship, 170), call(ship, 3, 17)]
    calls += [call(ship, 4, note="replaces order 17"), call(ship, 5, note="/x?reorder=17")]
    calls += [call(ship, 6, note="/x?order=17&y")]
    expected = {
        "17": [0, 1, 3, 4, 5, 6],
        "order 17": [0, 1, 4],
        "ORDER=17": [0, 1, 6],
        "quantity=17 order=3": [3],
        "order=1": [],
        "ship(17)": [0],
        'note="replaces order 17"': [4],
        "note=replaces": [],
        '"order 17"': [4],
    }
    check(calls, expected)


def test_a_number_matches_only_whole_numbers():
    uuid = "0a1b2c3d-1234-4017-8abc-0123456789ab"
    matches = [17, "17", 17.0, [3, 17], "order-17", "/a/17/b", "It is 17.", "a\n17"]
    others = [
        170,
        117,
        -17,
        17.5,
        0.17,
        "a17f",
        "117@a.org",
        "10.0.17.1",
        "\x17",
        "order-170",
        uuid,
        4017,
    ]
    expected = {"17": matches, "-17": [-17], "17.5": [17.5], "order-17": ["order-17"]}
    expected["17@a.org"] = []
    check_values(matches + others, expected | {"4017": [4017], uuid[:7]: [uuid], uuid: [uuid]})


def test_only_whole_parts_of_a_workers_name_match_and_never_a_number():
    expected = {"web": [0], "web-1": [0], "web-1-4711": [0], "web-1-4711-0ada17ff": [0]}
    check([payload("f")], expected | {"4711": [], "47": [], "1": [], "ada": [], "web-1-47": []})


@pytest.mark.parametrize(
    ("value", "texts", "misses"),
    [
        ("İstanbul", ["İstanbul", "istanbul", "ISTANBUL"], []),
        ("Straße", ["STRASSE", "straße"], ["strase"]),
        ("STRASSE", ["Straße"], []),
        ("ΟΔΟΣ", ["οδος", "οδοσ"], []),
        ("cafe\u0301", ["CAFÉ"], ["cafe"]),
        ("می\u200cخند", ["می\u200cخند"], ["u200c"]),
        ("CORP\\nina", ["corp\\nina", "nina", "'CORP\\\\nina'"], []),
        ("one\ntwo", ["one\ntwo", "two"], ["ntwo"]),
        ('"a\0b"', ['"a\0b"'], []),
        ('it\'s "so"', ["it's", '"so"', 'it\'s "so"'], []),
        ("100%_off", ["0%_o"], ["1%f", "o_f"]),
        ({"Größe": ["XL", "S"]}, ["grösse", "GRÖSSE=xl", "größe=s"], ["größe=x"]),
    ],
)
def test_a_string_matches_as_it_was_passed_in_any_case(value, texts, misses):
    check_values([value], {each: [value] for each in texts} | {each: [] for each in misses})


def test_the_prefilter_knows_every_character_that_folds_to_an_ascii_letter():
    cased = (each for each in map(chr, range(128, 0x20000)) if each.casefold() != each)
    found = {x for x in cased if any(each.isascii() for each in fold(x))}
    assert found == set(FOLDED_TO_ASCII)


def test_fields_are_found_and_secrets_are_not():
    expected = {"weight=3 city=oslo": [0], "parcel 3": [0], "parcel=3": [], "pin": [0]}
    expected |= {"9876": [], "pin=9876": [], "pin=***": [], "***": []}
    check([call(send, Parcel(3, "Oslo"), 9876)], expected)


def test_the_secret_of_a_failure_callback_is_not_found_in_the_task_that_triggers_it():
    own = App()

    @own.task
    def work() -> None: ...

    @own.task
    def alert(failure: FailedTask, key: Secret[str]) -> None: ...

    drafts = work.s().on_failure(alert.s("hunter2")).plan().drafts
    check([each.new_task.payload for each in drafts], {"when_failed": [1], "hunter2": []})


def test_a_truncated_argument_hides_neither_later_ones_nor_invents_a_number():
    cut = call(ship, 1, note="x" * 495 + " 1789")  # It is shown as `'xx… 17…`.
    calls = [cut, ship.payload((), {"note": [["a'"]] * 200, "order": 8}, {})]
    check(calls, {"17": [], "xxx": [0], "order=8": [1], "note=8": []})


def test_the_size_of_a_large_payload_is_not_an_argument():
    calls = [call(ship, 1, note="x" * 17_000), call(ship, 1, note="x" * 1_100_000)]
    check(calls, {"17": [], "1": [0], "bytes": [], "ship": [0, 1]})


def test_keys_and_parameter_names_are_both_found():
    options = TaskOptions(limit_key="tenant\x1fquantity 9")
    check([call(ship, 17)], {"tenant 9 order=17": [0], "quantity=17": []}, options)


def test_names_skip_the_arguments_that_a_parent_or_a_decorator_supplies():
    def with_session(function):
        return functools.wraps(function)(lambda *args, **kwargs: function(None, *args, **kwargs))

    @App().task
    @with_session
    def pack(session, order: int) -> None: ...

    calls = [ship.payload((17,), {}, {}, takes=0), call(pack, 17)]
    check(calls, {"quantity=17": [0], "order=17": [1], "session=17": []})


def test_celery_and_dramatiq_calls_are_found_by_their_arguments():
    headers = {"task": "t", "id": "c", "argsrepr": "('CORP\\nina',)", "kwargsrepr": "{'order': 17}"}
    celery = {"headers": headers, "properties": {}}
    dramatiq = {"message_id": "d", "args": ["CORP\\nina"], "kwargs": {"order": 17}}
    calls = [
        wrap(kind, "t", json.dumps(message).encode())
        for kind, message in (("kombu", celery), ("dramatiq", dramatiq))
    ]
    check(calls, {"order=17": [0, 1], "corp\\nina": [0, 1], "nina": [0, 1], "order=1": []})


def test_parameter_names_do_not_change_the_checksum_of_a_call_with_a_given_id():
    """A producer without names, or with other ones, may repeat the enqueue."""
    for order in (0, 17, 2**40):
        named = call(ship.options(id=task_id(1)), order, 2)
        unnamed = msgspec.msgpack.encode([1, "ship", [order, 2], {}, {"module": __name__}])
        assert crc32c(named) == crc32c(unnamed)
        check([named], {f"order={order}": [0]})


def test_a_search_continues_after_a_full_batch_of_candidates(tmp_path, monkeypatch):
    monkeypatch.setattr(tasks, "_CANDIDATES_MAX", 3)
    recording, store = Recording(), OpenStore(tmp_path)
    recording.finish(range(1, 200))
    assert store.catch_up(recording).numbers(text="7") == [7]
    assert store.numbers(text="mail") == [*range(1, 200)]
    store.db.close()


@pytest.mark.parametrize("is_waiting", [True, False])
def test_an_id_finds_its_task_and_not_those_that_mention_it(tmp_path, is_waiting):
    recording, store, wanted = Recording(), OpenStore(tmp_path), task_id(0xABCDEF)
    mention = payload("f", wanted.hex())
    first, second = (mention, payload("f")) if is_waiting else (payload("f"), mention)
    ids = [task_id(1), wanted] if is_waiting else [wanted, task_id(1)]
    recording.apply(Enqueue("a", [NewTask(ids[0], first), NewTask(ids[1], second)]))
    recording.ack(*recording.lease())
    search = SearchCall(text=wanted.hex())
    stored = store.catch_up(recording).ask(search)
    store.db.close()
    machine = recording.machine if is_waiting else _holding(NewTask(task_id(1), mention))
    page = answers._complete(machine, search, stored, Coverage(), 0, 0)
    assert [each.id for each in page.tasks] == [wanted]


def _holding(task):
    """Return a state machine that has evicted task number 1."""
    recording = Recording()
    recording.apply(Enqueue("a", [NewTask(task_id(2), b""), task]))
    return recording.machine


def test_the_test_mode_finds_finished_tasks_by_their_arguments():
    with app.testing() as session:
        done = ship.enqueue(17)
        ship.enqueue(170)
        session.run_pending()
        waiting = ship.enqueue(order=17)
        with session.client() as client:
            assert [each.uuid for each in client.search("order=17").tasks] == [waiting.id, done.id]
