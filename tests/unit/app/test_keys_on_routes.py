"""A key has the same meaning in a chain, on a topic, in a request of many calls and in a retry."""

from contextlib import nullcontext

import pytest

from raftq import App, DoNotRetry, InvalidArguments, InvalidTask, Secret, current
from raftq.app.errors import AmbiguousKeyWarning
from raftq.app.tasks.drafts import KEYS, in_parts
from raftq.app.tasks.keys import unaligned_keys
from raftq.protocol import limits
from raftq.protocol.errors import UnknownTask
from raftq.protocol.options import NewTask, TaskOptions


@pytest.fixture
def app():
    return App()


@pytest.fixture(autouse=True)
def testing(app):
    with app.testing() as testing:
        yield testing


def upload() -> str:
    return "picture"


def resize(picture: object, width: int = 200) -> None: ...


def chained_key(app, option, rule, *args, **kwargs):
    chain = app.task(upload).s() | app.task(**{option: rule})(resize).s(*args, **kwargs)
    return getattr(chain.enqueue().status().options, option)


@pytest.mark.parametrize("by_keyword", [False, True])
@pytest.mark.parametrize(
    "rule",
    [
        lambda picture, width=200: f"{width}",
        lambda picture=None, width=200: f"{width}",
        lambda _, width: f"{width}",
        lambda width, height=1: f"{width}",
        lambda *args, **kwargs: f"{kwargs.get('width') or args[-1]}",
    ],
)
def test_key_function_in_a_chain_receives_each_argument_under_its_name(app, rule, by_keyword):
    args, kwargs = ((), {"width": 50}) if by_keyword else ((50,), {})
    assert chained_key(app, "unique_key", rule, *args, **kwargs) == "50"


def test_key_function_in_a_chain_may_take_only_keywords(app):
    assert chained_key(app, "unique_key", lambda **named: f"{named['width']}", width=50) == "50"


@pytest.mark.parametrize("use", [str, bool, hash, "{:>9}".format, lambda x: x.id, lambda x: x == 1])
def test_unique_key_cannot_use_the_previous_result(app, use):
    with pytest.raises(InvalidArguments, match="previous result"):
        chained_key(app, "unique_key", lambda picture, width=200: f"{use(picture)}", 50)


@pytest.mark.parametrize(
    ("option", "rule"),
    [
        ("unique_key", lambda *args: f"{args[0]}"),
        ("unique_key", lambda w, h=1: f"{w}"),
        ("fair_key", lambda picture, width=200: f"{picture}"),
    ],
)
def test_doubtful_key_in_a_chain_is_kept_with_a_warning(app, option, rule):
    with pytest.warns(AmbiguousKeyWarning):
        assert chained_key(app, option, rule, 50) == "50"


def published_key(app, option, template, *args, **kwargs):
    @app.task(on="paid")
    def receipt(order: int, pin: Secret[str] = "") -> None: ...

    (job,) = app.topic("paid", **{option: template}).publish(*args, **kwargs)
    return getattr(job.status().options, option).partition("@")[0]


@pytest.mark.parametrize("option", KEYS)
def test_key_of_a_topic_is_filled_in_from_keywords(app, option):
    assert published_key(app, option, "order-{order:03}", order=7) == "order-007"


@pytest.mark.parametrize("key", ["{acme}:orders", "{", "{{order}}", '{"order": 7}', "{17}"])
def test_other_braces_in_the_key_of_a_topic_are_literal(app, key):
    assert published_key(app, "order_key", key, 7) == key


@pytest.mark.parametrize(
    ("option", "key"), [("order_key", "{order}"), ("order_key", "{0}"), ("unique_key", "{typo}")]
)
def test_template_that_a_message_cannot_fill_causes_a_warning(app, option, key):
    with pytest.warns(AmbiguousKeyWarning):
        assert published_key(app, option, key, 7) == key


def test_positional_message_for_unknown_listeners_causes_a_warning(app):
    with pytest.warns(AmbiguousKeyWarning):
        app.topic("paid", order_key="{order}").publish(7)


def test_key_of_a_topic_can_be_a_function(app):
    assert published_key(app, "unique_key", lambda order: f"{{acme}}:{order}", 7) == "{acme}:7"


def test_key_of_a_topic_never_reveals_a_secret(app):
    with pytest.raises(InvalidTask, match="secret"):
        published_key(app, "unique_key", "{pin}", order=7, pin="1234")


def test_order_key_of_a_topic_that_names_a_secret_stays_literal(app):
    with pytest.warns(AmbiguousKeyWarning, match="not a Secret"):
        assert published_key(app, "order_key", "{pin}", order=7, pin="1234") == "{pin}"


@pytest.mark.parametrize("route", ["enqueue_many", "group", "follow_up", "spawn"])
def test_order_key_holds_across_queues(app, testing, route):
    ran = []

    @app.task(order_key="account")
    def note(number: int) -> None:
        ran.append(number)

    calls = [(note.options(queue=queue), number) for number, queue in enumerate("abacba")]
    group = app.group(task.s(number) for task, number in calls)

    @app.durable
    def parent() -> None:
        if route == "spawn":
            current().spawn("all", group)
            current().sleep("replay", "1s")
        else:
            current().follow_up(group)

    if route == "enqueue_many":
        app.enqueue_many([task.draft(number) for task, number in calls])
    else:
        (group if route == "group" else parent).enqueue()
    testing.run_pending()
    testing.advance("2s")
    testing.run_pending()
    assert ran == [*range(6)]


def test_first_call_of_a_request_takes_a_unique_key(app):
    task = app.task(upload)
    keyed = task.options(unique_key="one", on_conflict="existing")
    jobs = app.enqueue_many([task.draft(), keyed.options(queue="b").draft(), keyed.draft()])
    assert [job.created for job in jobs] == [True, True, False]


def parts_of(calls):
    return in_parts(
        (queue, NewTask(number.to_bytes(16), b"", options=TaskOptions(order_key=key)))
        for number, (queue, key) in enumerate(calls)
    )


def test_many_order_keys_share_the_parts_of_a_request():
    assert len(parts_of((queue, str(key)) for key in range(1_000) for queue in "aba")) == 3


def test_request_with_too_many_changes_of_queue_is_sent_with_a_warning():
    calls = [("a", "key"), ("b", "key")] * (limits.BATCHES_MAX // 2)
    assert len(parts_of(calls)) == limits.BATCHES_MAX
    with pytest.warns(UserWarning, match="order"):
        assert len(parts_of([*calls, ("a", "key")])) == 2


def dead_job(app, testing, **options):
    job = app.task(**options)(resize).enqueue("typo")
    testing.fail_next(DoNotRetry("no such picture"))
    testing.run_pending(fail_fast=False)
    return job


@pytest.mark.parametrize("option", KEYS)
def test_retry_with_edited_arguments_warns_of_its_old_key(app, testing, option):
    job = dead_job(app, testing, **{option: "{picture}"})
    with pytest.warns(UserWarning, match=f"{option} 'typo'"):
        assert testing.client().retry(job, args=["fixed"]) == "ready"


@pytest.mark.parametrize(
    ("options", "picture"), [({"concurrency": 1}, "fixed"), ({"unique_key": "{picture}"}, "typo")]
)
def test_retry_does_not_warn_if_no_key_can_be_stale(app, testing, options, picture):
    assert testing.client().retry(dead_job(app, testing, **options), args=[picture]) == "ready"


def test_job_of_a_follow_up_that_meets_an_existing_key_never_exists(app, testing):
    task, jobs = app.task(unique_key="one", on_conflict="existing", delay="1h")(upload), []
    task.enqueue()
    app.task(name="parent")(lambda: jobs.append(current().follow_up(task.draft()))).enqueue()
    testing.run_pending()
    with pytest.raises(UnknownTask):
        jobs[0].status()


@pytest.mark.parametrize(
    ("option", "key", "next_queue"),
    [
        ("order_key", lambda picture, width=2: f"{width}", "default"),
        ("order_key", lambda picture, width=2: f"{width}", "moved"),
        ("unique_key", lambda picture, width=2: f"{picture}-{width}", "default"),
        ("unique_key", lambda picture, width=2: f"{picture}-{width}", "moved"),
    ],
)
def test_a_spawn_that_was_recorded_with_a_shifted_key_replays(option, key, next_queue, tmp_path):
    def deployed(queue, keys, width=5):
        app = App()

        @app.task(queue=queue)
        def upload() -> int:
            return 1

        @app.task
        def resize(picture: int, width: int = 2) -> None: ...

        @app.durable
        def parent() -> None:
            with keys():
                current().spawn("chain", upload.s() | resize.options(**{option: key}).s(width))
            current().sleep("pause", "1d")

        return app, parent

    old, parent = deployed("default", unaligned_keys)
    with old.testing() as testing:
        job = parent.enqueue()
        testing.run_pending()
        job.save_records(tmp_path / "task.json")
    new, _ = deployed(next_queue, nullcontext)
    assert new.replay(tmp_path / "task.json") == []
    changed, _ = deployed(next_queue, nullcontext, width=6)
    assert "other child tasks" in str(changed.replay(tmp_path / "task.json"))
