"""One iterator delivers the events of all groups."""

import asyncio
import gc
import json
from itertools import islice

import pytest
from tests.support.real_nodes.clusters import raftq_inside, wait_until
from tests.support.real_nodes.group_reads import guarded, put
from tests.support.real_nodes.installations import clusters

from raftq import AsyncClient, Client, InvalidRequest, UnavailableError


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with guarded(tmp_path_factory.mktemp("groups"), 3, "mail", "jobs") as site:
        yield site


@pytest.fixture
def client(site):
    with site.client() as client:
        yield client


def taken(events, count):
    return [(each.task_id, each.state.value) for each in islice(events, count)]


def ready(*tasks):
    return sorted((each, "ready") for each in tasks)


def test_the_events_of_each_task_arrive_in_order(client):
    with client.events() as events:
        tasks = [put(client, number, "mail") for number in (0, 1, 2, 1)]
        client.cancel_many(tasks)
        found = taken(events, 8)
    for task in tasks:
        assert [state for each, state in found if each == task] == ["ready", "cancelled"]


def test_positions_resume_every_group_without_a_gap(site, client):
    with client.events(queue="mail") as events:
        tasks = [put(client, number, "mail") for number in (0, 1, 2, 2)]
        found = taken(events, 2)
        stored = json.dumps(events.positions)
    tasks.append(put(client, 1, "mail"))
    with site.client() as other, other.events(queue="mail", positions=json.loads(stored)) as events:
        assert sorted(found + taken(events, 3)) == ready(*tasks)


def test_one_log_index_is_enough_only_for_events_of_the_home_group(client):
    index = client.cluster().applied_index
    task = client.enqueue("local", b"x")
    assert next(client.events(queue="local", after_index=index)).task_id == task.id
    with pytest.raises(InvalidRequest, match="positions"):
        next(client.events(after_index=index))


def test_a_task_is_followed_in_its_group(client):
    task = put(client, 2, "mail")
    with client.events(task_id=task) as events:
        client.cancel_many([put(client, 2, "mail"), task])
        assert taken(events, 1) == [(task, "cancelled")]
        assert 1 not in events.positions


@pytest.mark.parametrize("number", [0, 2])
def test_the_client_of_one_group_receives_only_its_events(client, number):
    with client.group(number) as group:
        with group.events() as events:
            position = events.position
            put(client, 1, "mail")
            task = put(client, number, "mail")
            assert taken(events, 1) == ready(task)
        assert taken(group.events(after_index=position.log_index), 1) == ready(task)


def test_a_restricted_token_receives_only_its_queues(site, client):
    with site.client(site.mail_token) as viewer, viewer.events() as events:
        put(client, 1, "jobs")
        task = put(client, 1, "mail")
        assert taken(events, 1) == ready(task)


def test_the_command_resumes_from_a_position_in_each_group(site, client):
    with client.events() as events:
        after = ",".join(f"{number}:{at.text}" for number, at in events.positions.items())
    for number in range(3):
        put(client, number, "mail")
    words = ("events", "tail", "--count", "3", "--json", "--after")
    lines = raftq_inside(*words, after, **site.variables).out.splitlines()
    assert sorted(json.loads(each)["group"] for each in lines) == [0, 1, 2]
    assert raftq_inside(*words, "0:1,x", **site.variables).code == 2


@pytest.mark.parametrize("ending", ["close", "drop", "close the client"])
def test_an_ended_iterator_leaves_no_subscription(site, client, ending):
    async def main():
        async with AsyncClient(site.groups[0].addresses, token=site.token) as other:
            events = other.events()
            await events.begin()
            put(client, 1, "mail")
            await anext(events)
            waiting = list(events._fills.values())
            assert len(waiting) == 2
            if ending == "drop":
                del events
                gc.collect()
            else:
                await (events.close() if ending == "close" else other.close())
                assert [each async for each in events] == []
            assert not (await asyncio.wait(waiting, timeout=30))[1]

    asyncio.run(main())


def test_a_group_that_is_down_is_named_and_resumed(site, client):
    with client.events(timeout=3) as events:
        with site.without(2):
            task = put(client, 1, "mail")
            assert taken(events, 1) == ready(task)
            with pytest.raises(UnavailableError, match=r"^group 2: "):
                next(events)
            with client.events(queue="local"):
                pass
        task = put(client, 2, "mail")
        assert taken(events, 1) == ready(task)


def test_events_of_an_extra_group_do_not_wait_for_the_table_of_a_home_that_is_down(site, client):
    with client.events(timeout=20) as events, site.client() as producer:
        task = put(producer, 1, "mail")
        assert taken(events, 1) == ready(task)
        producer.spread_queue("announced")  # The subscriber must now read the table again.
        producer.groups()
        with site.without(0):
            task = put(producer, 1, "mail")
            assert taken(events, 1) == ready(task)
        task = put(producer, 0, "mail")
        assert taken(events, 1) == ready(task)


def test_a_subscriber_follows_a_group_from_its_addition_to_its_retirement(tmp_path):
    with clusters(tmp_path, 2) as (home, extra), Client(home.addresses) as client:
        client.spread_queue("mail")
        with client.events(after_index=client.last_index, timeout=3) as events:
            client.add_group(extra.addresses)
            task = put(client, 1, "mail")
            client.cancel(task)
            assert taken(events, 2) == [(task, "ready"), (task, "cancelled")]
            client.drain_group(1)
            client.retire_group(1)
            extra.kill_all()

            def has_left():
                task = put(client, 0, "mail")
                assert taken(events, 1) == ready(task)
                return list(events.positions) == [0]

            wait_until(has_left)
        assert client.queue("mail").counts["cancelled"] == 0
        assert not client.search().coverage.notice
