"""What the shop's customers and operators do. Each story checks the answers that it receives.

Promises that concern several tasks or processes are checked later, from the ledger.
"""

import asyncio
import json
import os
import ssl
import time
import uuid
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection

import dramatiq
from celery import chord
from django.db import transaction
from dramatiq.results import ResultMissing
from kombu.exceptions import OperationalError
from tests.soak import shop, vault
from tests.soak.bridges import celery_shop, django_shop, dramatiq_shop
from tests.soak.ledger import expect, note
from tests.soak.shop import app

from raftq import (
    AsyncClient,
    Conflict,
    Forbidden,
    OutcomeUnknown,
    TaskFailed,
    UnavailableError,
    UnknownTask,
)
from raftq.protocol.errors import LeaseLost

STORIES = {}
"""Each story, with the seconds between two of its starts."""
_OUTAGES = (UnavailableError, OutcomeUnknown)
_LEFT_MEMORY_SECONDS = 30
"""By then an outcome has left the nodes' memory, so it is read from the history."""
_UNUSED = "20s"
"""When a temporary queue expires. Each change of the leader restarts this time."""
_TLS = ssl.create_default_context(cafile=os.environ["RAFTQ_TLS_CA"])
_NODES = os.environ["SOAK_HTTP"].split(",")


def every(seconds):
    def register(story):
        STORIES[story] = seconds
        return story

    return register


async def persist(call, *arguments, errors=_OUTAGES, **options):
    """Repeat a call for as long as an outage lasts, as the manual advises."""
    while True:
        try:
            return await call(*arguments, **options)
        except errors:
            await asyncio.sleep(0.5)


async def poll(call, is_wanted):
    while not is_wanted(value := await persist(call)):
        await asyncio.sleep(0.5)
    return value


async def enqueue(work, **details):
    """Enqueue a draft or a workflow. `details` are what the ledger's checks need to know."""
    job = await persist(work.aenqueue)
    note("accepted", task=job.id, **details)
    return job


async def enqueue_many(drafts, **details):
    jobs = await persist(app.aenqueue_many, drafts)
    for job in jobs:
        note("accepted", task=job.id, **details)
    return jobs


async def expect_result(job, value):
    receipt = await persist(job.aresult)
    note("result", task=job.id, token=receipt.token)
    expect("right-result", receipt.value, value)


async def expect_error(promise, error_class, call, *arguments, **options):
    try:
        value = await persist(call, *arguments, **options)
    except error_class as error:
        return error
    raise AssertionError(f"{promise}: expected {error_class.__name__}, but got {value!r}")


async def expect_failure(job, state):
    error = await expect_error("right-result", TaskFailed, job.aresult)
    expect("right-result", error.state, state)
    return error


@every(0.2)
async def send_mail(number, _client):
    letter = shop.Letter(customer=number, text=shop.GREETING, bounces=int(number % 10 == 0))
    job = await enqueue(shop.send.options(priority=number % 10).draft(letter, shop.PASSWORD))
    await expect_result(job, number)


@every(1)
async def upload_pictures(number, _client):
    drafts = [shop.resize.draft(number, bytes(400 + index)) for index in range(20)]
    jobs = await enqueue_many(drafts)
    for pause in (0, _LEFT_MEMORY_SECONDS):
        await asyncio.sleep(pause)
        for index, job in enumerate(jobs[:3] if pause else jobs):
            await expect_result(job, number + 400 + index)
    again = await persist(app.aenqueue_many, drafts)
    expect("one-id-one-task", [job.created for job in again], [False] * len(jobs))


@every(1)
async def upload_thumbnails(number, _client):
    await enqueue_many([shop.resize.draft(number, b"") for _ in range(4)])


@every(1)
async def make_album(number, _client):
    pages = app.group(shop.resize.s(number + page, b"") | shop.sharpen.s() for page in range(3))
    job = await enqueue(pages.join(shop.bind_album.s()))
    await expect_result(job, 6 * number + 6)


@every(0.5)
async def place_order(number, _client):
    job = await enqueue(shop.fulfil.draft(number))
    await asyncio.sleep(number % 3)
    with suppress(Conflict):  # A repeated signal can find the task done.
        await persist(job.asignal, "approved", 5)
    await expect_result(job, 5 if number % 4 == 0 else 3 * number + 8)


async def read_feed(job):
    """Read a feed to its end, and resume at the last cursor after an outage."""
    items = []

    async def read():
        async for item in job.afeed(after=items[-1].cursor if items else 0):
            items.append(item)

    await persist(read)
    return items


@every(2)
async def stream_answer(number, _client):
    """Read a feed live, and again when its task has left the nodes' memory."""
    job = await enqueue(shop.answer.draft(number))
    for pause in (0, _LEFT_MEMORY_SECONDS):
        await asyncio.sleep(pause)
        note("feed", task=job.id, question=number, items=await read_feed(job))
        expect("latest-value", await persist(job.alatest, "question"), -number)
    await expect_result(job, number)


@every(2)
async def chat_in_rounds(number, _client):
    """Start a task with its first signal, and send the others while it moves between rounds."""
    name, messages, sent = f"chat-{number}", range(5), []
    draft = shop.chat.options(id=name).draft(messages[-1], [])

    async def send(message):
        sent.append(message)
        return await draft.asignal("message", message)

    for message in messages[:-1]:
        expect("one-id-one-task", (await persist(send, message)).id, app.job(name).id)
    with suppress(Conflict):  # A repeated signal can find the task done.
        await persist(send, messages[-1])
    note("accepted", task=app.job(name).id, sent=sent)
    await expect_result(shop.chat.job(name), messages[-1])


@every(2)
async def withdraw_order(number, _client):
    job = await enqueue(shop.hold_stock.draft(number), compensates=True)
    await persist(job.alatest, "reserved")
    with suppress(Conflict):  # A repeated request can find the task cancelled.
        await persist(job.acancel, grace="1h")
    await expect_failure(job, "cancelled")


@every(2)
async def transfer_money(number, _client):
    await expect_result(await enqueue(shop.transfer.draft(number)), number)


@every(4)
async def file_personal_record(number, client):
    """Every second record is large enough to be offloaded."""
    record = f"{number} " + vault.PERSONAL * (1 if number % 2 else 500)
    job = await enqueue(vault.file_record.draft(record))
    expect("right-result", await persist(job.alatest, "subject"), vault.PERSONAL)
    with suppress(Conflict):  # A repeated signal can find the task done.
        await persist(job.asignal, "remark", vault.PERSONAL)
    text, token = await persist(job.aresult)
    note("result", task=job.id, token=token)
    expect("right-result", text == record + vault.PERSONAL, True)
    expect("encryption", vault.PERSONAL in repr(await persist(client.record, job.id)), False)


@every(1)
async def pay_in_order(number, _client):
    jobs = [await enqueue(shop.pay.draft(number, amount), order_key=number) for amount in range(4)]
    for amount, job in enumerate(jobs):
        await expect_result(job, amount)


@every(4)
async def geocode_addresses(number, _client):
    for job in await enqueue_many([shop.geocode.draft(number) for _ in range(10)]):
        await expect_result(job, number)


@every(4)
async def push_contacts(number, client):
    """Two regular tenants, of which an operator has throttled one, and a new one each time."""
    limits, throttled = shop.THROTTLED_LIMITS, shop.THROTTLED_TENANT
    override = {"concurrency": limits.concurrency, "rate": limits.rate_option}
    name = shop.push_contact.name
    await persist(client.set_override, "accounts", name, fair_key=throttled, **override)
    jobs = []
    for tenant in (throttled, "regular", f"new-{number}"):
        drafts = [shop.push_contact.draft(tenant, number) for _ in range(4)]
        jobs += await enqueue_many(drafts, tenant=tenant)
    for job in jobs:
        await expect_result(job, number)


@every(2)
async def sync_once(number, _client):
    first = await enqueue(shop.sync_customer.options(delay="1h").draft(number))
    second = await persist(shop.sync_customer.aenqueue, number)
    expect("unique-key", second.id, first.id)
    await persist(first.acancel)
    note("never_runs", task=first.id)
    await expect_failure(first, "cancelled")
    await expect_result(await enqueue(shop.sync_customer.draft(number)), number)


@every(2)
async def remind_later(number, _client):
    earliest = time.time() + 2
    draft = shop.price.options(delay="2s").draft(number)
    await expect_result(await enqueue(draft, earliest=earliest), number)


@every(5)
async def miss_deadline(number, _client):
    job = await enqueue(shop.price.options(queue="unattended", expires="500ms").draft(number))
    note("never_runs", task=job.id)
    await expect_failure(job, "expired")


@every(2)
async def edit_document(number, _client):
    jobs = await enqueue_many([shop.reindex.draft(number, revision) for revision in range(3)])
    expect("right-result", (await persist(jobs[0].aresult)).value, 2)
    await expect_result(jobs[2], 2)


@every(1)
async def embed_texts(number, _client):
    bad, *good = await enqueue_many([shop.embed.draft(index * number) for index in range(6)])
    for index, job in enumerate(good, 1):
        await expect_result(job, index * number)
    await expect_failure(bad, "dead")
    await persist(bad.acancel)


@every(1)
async def announce_payment(number, _client):
    jobs = await persist(app.topic("orders.paid", id=uuid.uuid4()).apublish, number)
    expect("right-result", len(jobs), 2)
    for job in jobs:
        note("accepted", task=job.id)
        expect("right-result", (await persist(job.aresult))["value"], number)


@every(2)
async def invoice_in_transaction(number, _client):
    """Commit and confirm, commit and crash, or roll back."""
    row = shop.marker(f"invoice-{number}")
    if number % 3:
        row.touch()
    job = await enqueue(shop.invoice.draft(number))
    if number % 3 == 1:
        await persist(job.aconfirm)
    if number % 3:
        await expect_result(job, number)
        row.unlink()
    else:
        await expect_failure(job, "cancelled")


@every(4)
async def resume_claim(number, client):
    claim = shop.approve.options(id=(first := uuid.uuid4())).s(number) | shop.reimburse.s()
    job = await enqueue(claim.on_failure(shop.alert.s()))
    await expect_failure(job, "cancelled")
    status = await persist(client.task, first)
    expect("bounded-retries", (status.state, status.failures), ("dead", 2))
    shop.marker(f"claim-{number}").touch()
    with suppress(Conflict):  # A repeated retry finds the task alive.
        await persist(client.retry, first)
    await expect_result(job, number + 1)
    shop.marker(f"claim-{number}").unlink()


@every(4)
async def repair_payroll(number, client):
    job = await enqueue(shop.pay_wages.draft(number))
    await expect_failure(job, "dead")
    shop.marker(f"bank-{number}").touch()
    plan = await persist(client.plan_repair, job.id)
    with suppress(Conflict):  # A repeated repair finds the task alive.
        await persist(client.repair, plan)
    await expect_result(shop.pay_wages.job(job.id), number)
    shop.marker(f"bank-{number}").unlink()


@every(4)
async def audit_old_and_new(number, _client):
    old = await enqueue(shop.geocode.draft(number))
    await expect_result(old, number)
    await asyncio.sleep(_LEFT_MEMORY_SECONDS)
    new = await enqueue(shop.geocode.options(delay="1s").draft(1))
    draft = shop.audit.options(depends_on=[old, new]).draft()
    await expect_result(await enqueue(draft, parents=[old.id, new.id]), number + 1)


@every(10)
async def export_slowly(_number, _client):
    job = await enqueue(shop.export.draft(shop.LEASE_SECONDS + 2), runs_once=True)
    await expect_result(job, 0)


@every(10)
async def cancel_export(_number, _client):
    job = await enqueue(shop.export.draft(3600), runs_once=True)
    await poll(job.aprogress, bool)
    await persist(job.acancel)
    await expect_failure(job, "cancelled")


@every(10)
async def import_catalogue(_number, client):
    slow = await enqueue(shop.fetch_catalogue.draft())
    poison = await enqueue(shop.parse_catalogue.draft())
    for job, counter in ((slow, "failures"), (poison, "crashes")):
        await expect_failure(job, "dead")
        expect("bounded-retries", getattr(await persist(client.task, job.id), counter), 2)
        await persist(job.acancel)


@every(5)
async def lease_by_hand(number, client):
    """Check the order of a temporary queue, and that a stale worker changes nothing."""
    queue = f"screen-{number}"
    await persist(client.set_queue, queue, ageing=0, expires_unused=_UNUSED)
    priorities = [7, 2, 7, 2]
    tasks = [client.new_task(bytes([x]), priority=each) for x, each in enumerate(priorities)]
    for each in await persist(client.enqueue_many, queue, tasks):
        note("accepted", task=each.uuid)

    async def lease(seconds):
        options = {"worker": queue, "count": 4, "lease": seconds, "request_id": uuid.uuid4().hex}
        return await persist(client.lease, queue, **options)

    stale = await lease(0.1)
    if stale:  # A repeated request omits the leases that have expired.
        expect("priority-and-fifo", [each.payload[0] for each in stale], [1, 3, 0, 2])
    await poll(lambda: client.queue(queue), lambda status: status.counts["ready"] == 4)
    fresh = await lease(600)
    for each in stale:
        await expect_error("stale-worker", LeaseLost, client.ack, each.token, b"stale")
        expect("stale-worker", min(x.token for x in fresh) > each.token, True)
    for each in fresh:
        await persist(client.ack, each.token, b"fresh")
        expect("stale-worker", (await persist(client.task, each.task_id)).result, b"fresh")


@every(10)
async def pause_queue(number, client):
    queue = f"paused-{number}"
    await persist(client.set_queue, queue, paused=True, expires_unused=_UNUSED)
    task = await persist(client.enqueue, queue, b"", id=uuid.uuid4())
    note("accepted", task=task.uuid)
    expect("pause", await persist(client.lease, queue, worker="idle"), [])
    await persist(client.purge, queue)
    expect("right-result", (await persist(client.task, task.id)).state, "cancelled")


@every(5)
async def find_and_erase(number, client):
    name = f"customer{number}@example.org"
    letter = shop.Letter(customer=number, text=name, bounces=1)
    job = await enqueue(shop.send.draft(letter, shop.PASSWORD))
    await expect_result(job, number)
    page = await poll(lambda: client.search(name, queue="mail"), lambda page: page.tasks)
    expect("true-history", [task.uuid for task in page.tasks], [job.id])
    expect("secrets", shop.PASSWORD in repr(await persist(client.record, job.id)), False)
    with suppress(UnknownTask):  # A repeated erasure finds nothing.
        await persist(client.erase, job.id)
    await expect_error("erasure", UnknownTask, app.job(job.id).aresult)
    await expect_error("erasure", UnknownTask, client.record, job.id)


@every(5)
async def read_reports(_number, client):
    for read in (client.statistics, client.errors, client.workflows, client.findings):
        await persist(read)
    for read in (client.queues, client.workers, client.schedules, client.task_names):
        await persist(read)


def _request(node, method, path, body=None, token=os.environ["RAFTQ_TOKEN"], **headers):
    """Return a response's status and body, or raise `ConnectionError` if it advises a retry."""
    if token:
        headers["Authorization"] = f"Bearer {token}"
    with closing(HTTPSConnection(node, timeout=3, context=_TLS)) as connection:
        connection.request(method, path, body and json.dumps(body), headers)
        response = connection.getresponse()
        if response.status in (429, 502, 503, 504):
            raise ConnectionError(response.status)
        return response.status, response.read()


async def http(first_node, *arguments, **options):
    """Send a request to one node after another until one responds."""
    for index in range(first_node, first_node + 1_000):
        with suppress(OSError, HTTPException):
            return await asyncio.to_thread(_request, _NODES[index % 3], *arguments, **options)
        await asyncio.sleep(0.2)
    raise AssertionError("no node responded")


@every(1)
async def enqueue_over_http(number, _client):
    task_id = str(uuid.uuid4())
    body = {"tasks": [{"id": task_id, "call": {"name": "price", "args": [number]}}]}
    status, answer = await http(number, "POST", "/v1/queues/orders/tasks", body)
    assert status in (200, 201), (status, answer)
    note("accepted", task=task_id)
    expect("linearizable-reads", (await http(number + 1, "GET", f"/v1/tasks/{task_id}"))[0], 200)
    await expect_result(shop.price.job(task_id), number)
    body["tasks"][0]["call"]["args"] = [-number]
    expect("one-id-one-task", (await http(number, "POST", "/v1/queues/orders/tasks", body))[0], 409)


@every(2)
async def monitor(number, _client):
    for path in ("/metrics", "/page/status", "/page/curves"):
        expect("right-result", (path, (await http(number, "GET", path))[0]), (path, 200))


@every(2)
async def count_visits(number, client):
    key = f"visits-{number}"
    for value in (b"1", b"2"):
        await persist(client.set_value, key, value, ttl="3m")
    expect("linearizable-reads", (await persist(client.values, [key]))[key], b"2")


@every(10)
async def lack_permission(number, _client):
    status, _ = await http(number, "GET", "/v1/queues", token=None)
    expect("access-control", status in (401, 403), True)
    async with AsyncClient(token=os.environ["SOAK_PRODUCE_TOKEN"]) as producer:
        await expect_error("access-control", Forbidden, producer.pause, "mail")


async def _in_thread(function, *arguments, errors=_OUTAGES):
    return await persist(asyncio.to_thread, function, *arguments, errors=errors)


@every(2)
async def use_celery(number, _client):
    errors = (*_OUTAGES, OperationalError, ConnectionError)
    work = chord([celery_shop.triple.s(number), celery_shop.triple.s(1)], celery_shop.total.s())
    task_id = (await _in_thread(work.delay, errors=errors)).id

    def read():
        return _in_thread(lambda: celery_shop.app.AsyncResult(task_id).result, errors=errors)

    expect("right-result", await poll(read, bool), 3 * number + 3)
    await asyncio.sleep(_LEFT_MEMORY_SECONDS)
    expect("right-result", await read(), 3 * number + 3)


@every(2)
async def use_dramatiq(number, _client):
    errors = (*_OUTAGES, dramatiq.ConnectionError)
    message = await _in_thread(dramatiq_shop.triple.send, number, errors=errors)
    result = await _in_thread(message.get_result, errors=(*errors, ResultMissing))
    expect("right-result", result, 3 * number)


_DJANGO_TRANSACTION = asyncio.Lock()
"""SQLite has one writer, and the others would hold their threads while they wait for it."""


@every(2)
async def use_django(number, _client):
    async with _DJANGO_TRANSACTION:
        result = await _in_thread(transaction.atomic(django_shop.triple.enqueue), number)
    await poll(lambda: asyncio.to_thread(result.refresh), lambda _: result.is_finished)
    expect("right-result", result.return_value, 3 * number)
