"""The App of the soak test: a shop whose tasks use every feature, and write to the ledger."""

import asyncio
import os
import time
import uuid
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.orm import Session, sessionmaker
from tests.soak import short_limits
from tests.soak.ledger import PATH_VARIABLE, note

from raftq import App, CancelRequested, DoNotRetry, FailedTask, Hook, Secret, current
from raftq.sqlalchemy import transactional


@dataclass(frozen=True)
class Limits:
    concurrency: int
    rate: int
    """Starts per second."""
    burst: int

    @property
    def rate_option(self):
        return f"{self.rate}/s burst {self.burst}"


RESULT_TTL = "3m"
LEASE_SECONDS = 10
"""The lease of the steady worker, which `export` outlasts."""
GEOCODE_LIMITS = Limits(concurrency=2, rate=5, burst=4)
TENANT_LIMITS = Limits(concurrency=2, rate=5, burst=3)
THROTTLED_TENANT = "throttled"
THROTTLED_LIMITS = Limits(concurrency=1, rate=3, burst=2)
"""An operator's override for that tenant."""
TICK_SECONDS = 2
ANSWER_WORDS = 12
GREETING = "Dear customer"
DATABASE = "shop.sqlite3"
PASSWORD = "a-password-that-no-log-may-show"

STEADY_QUEUES = ["exports"]
"""Only the worker that is never killed serves these."""
FRAGILE_QUEUES = ["imports"]
"""Only the worker that is killed serves these, because their tasks kill processes."""
SHARED_QUEUES = ["search", "accounts.check", "accounts", "mail", "orders", "pictures", "embed"]
"""The busiest come last, so that they cannot starve the others on a slow machine."""
SPREAD_QUEUES = ["orders", "pictures"]


class Witness(Hook):
    """Writes the start and the end of every attempt to the ledger."""

    def enqueuing(self, outgoing):
        outgoing.headers["sent_by"] = "shop"

    @contextmanager
    def running(self, context):
        attempts = context.batch or [context]
        for each in attempts:
            details = {"name": context.name, "attempt": each.attempt, "wall": time.time()}
            note("started", task=each.task_id, token=each.token, **details)
        try:
            yield
        finally:
            for each in attempts:
                note("ended", task=each.task_id, token=each.token)


if PATH_VARIABLE in os.environ:  # Other tests import this module too.
    short_limits.shorten(short_limits.CLIENT_LIMITS)
app = App(hooks=[Witness()], spread=SPREAD_QUEUES, backoff="200ms")


def task(**options):
    return app.task(result_ttl=RESULT_TTL, **options)


@dataclass
class Receipt:
    """A result with the fencing token of the attempt that returned it."""

    value: int
    token: int


def receipt(value):
    return Receipt(value, current().token)


class Letter(BaseModel):
    customer: int
    text: str = ""
    bounces: int = 0


def marker(name):
    """Return a file that stands for a row in the shop's own database."""
    return Path("markers") / name


@task(queue="mail", fair_key="customer-{letter.customer}")
async def send(letter: Letter, password: Secret[str]) -> Receipt:
    current().logger.info("signing in with %s", password)
    if current().attempt <= letter.bounces:
        raise ConnectionError(f"the mail server rejected {password}")
    return receipt(letter.customer)


@task(queue="mail", on="orders.*")
async def thank(order: int) -> Receipt:
    return receipt(order)


@task(queue="accounts", on="orders.paid")
def book(order: int) -> Receipt:
    return receipt(order)


@app.schedule(every=TICK_SECONDS)
@task(queue="mail")
async def check_inbox() -> None:
    note("tick", task=current().task_id, due=current().scheduled_at.timestamp())


@task(queue="pictures")
def resize(width: int, picture: bytes) -> Receipt:
    return receipt(width + len(picture))


@task(queue="pictures", execution="process")
def sharpen(resized: Receipt) -> Receipt:
    return receipt(2 * resized.value)


@task(queue="pictures")
async def bind_album(pages: list[Receipt]) -> Receipt:
    return receipt(sum(page.value for page in pages))


class OutOfStock(Exception):
    pass


def charge(order: int) -> str:
    return f"{order}-{uuid.uuid4()}"


def pack(order: int) -> str:
    if order % 4 == 0:
        raise OutOfStock(order)
    return str(uuid.uuid4())


def observed(step, value):
    """Note what a step returned, which differs in every run of its function."""
    note("step", task=current().task_id, step=step, value=value)


@task(queue="orders")
async def price(item: int) -> Receipt:
    return receipt(item)


@app.durable(queue="orders", result_ttl=RESULT_TTL)
async def fulfil(order: int) -> Receipt:
    run = current()
    observed("charge", await run.astep("charge", charge, order))
    quotes = await run.aspawn("ask", app.group(price.s(order + item) for item in range(3)))
    observed("ask", str([job.id for job in quotes]))
    total = sum(quote.value for quote in await run.ajoin("collect", quotes))
    tip = (await run.await_signal("approved")).value
    try:
        observed("pack", await run.astep("pack", pack, order))
    except OutOfStock:
        observed("refund", await run.astep("refund", charge, -order))
        total = 0
    await run.asleep("cool-off", "500ms")
    run.follow_up(price.s(order))
    return receipt(total + tip)


async def write_answer() -> str:
    """Stream words that differ in every run of this step, and fail halfway in the first."""
    run, draft = current(), uuid.uuid4().hex[:8]
    for index in range(ANSWER_WORDS):
        if index == ANSWER_WORDS // 2 and run.attempt == 1:
            raise ConnectionError("the model has hung up")
        await run.aemit("word", f"{draft}-{index}")
        await asyncio.sleep(0.05)
    return draft


@app.durable(queue="orders", result_ttl=RESULT_TTL)
async def answer(question: int) -> Receipt:
    run = current()
    await run.aemit("question", question)
    draft = await run.astep("write", write_answer)
    await run.aemit("draft", draft)
    await run.asleep("review", "200ms")
    await run.aemit("question", -question)
    return receipt(question)


@app.durable(queue="accounts", result_ttl=RESULT_TTL)
def chat(last: int, received: list[int]) -> Receipt:
    """Take one message in each round, until the message `last`."""
    run = current()
    message = run.wait_signal("message", type=int).value
    observed(f"reply {len(received)}", run.step("reply", charge, message))
    if message != last:
        return run.again(last, [*received, message])
    note("received", task=run.task_id, messages=[*received, message])
    return receipt(last)


@app.durable(queue="orders", result_ttl=RESULT_TTL)
async def hold_stock(order: int) -> None:
    run = current()
    observed("reserve", await run.astep("reserve", charge, order))
    await run.aemit("reserved", order)
    try:
        await run.await_signal("paid")
    except CancelRequested:
        await run.asleep("cool-off", "200ms")
        observed("release", await run.astep("release", charge, -order))
        raise


def pay_wage(month: int, person: int) -> str:
    if person == 0 and not marker(f"bank-{month}").exists():
        raise ConnectionError("the bank is closed")
    return charge(person)


@app.durable(queue="accounts", result_ttl=RESULT_TTL)
async def pay_wages(month: int) -> Receipt:
    """Pay the others after the first payment has failed, so that only a repair can finish."""
    run = current()

    async def pay_person(person):
        if person:
            await run.asleep(f"queue {person}", "300ms")
        observed(f"wage {person}", await run.astep(f"wage {person}", pay_wage, month, person))

    for error in await asyncio.gather(*map(pay_person, range(3)), return_exceptions=True):
        if error:
            raise error
    return receipt(month)


engine = sa.create_engine(f"sqlite:///{DATABASE}", poolclass=sa.NullPool)
_sessions = sessionmaker(engine)


@sa.event.listens_for(_sessions, "after_commit")
def _lose_reply(session):
    if session.info.get("loses_reply"):
        raise ConnectionError("the database did not confirm the commit")


def debit(session: Session, transfer: int) -> str:
    """Insert a row that differs in every run. Some runs fail before the commit, and some after."""
    entry = charge(transfer)
    session.execute(sa.text("INSERT INTO entries VALUES (:n, :e)"), {"n": transfer, "e": entry})
    if transfer % 2 == 0 and current().attempt == 1:
        raise OutOfStock(transfer)
    session.info["loses_reply"] = transfer % 3 == 0
    return entry


# A frozen worker may hold SQLite's only write lock, which fails the attempts of the others.
@app.durable(queue="accounts", result_ttl=RESULT_TTL, max_attempts=100)
def transfer(number: int) -> Receipt:
    run = current()
    try:
        entry = run.step("debit", transactional(_sessions, debit), number)
    except OutOfStock:
        entry = None
    run.sleep("settle", "100ms")
    note("transfer", number=number, entry=entry)
    return receipt(number)


@task(queue="accounts", order_key="account-{account}")
def pay(account: int, amount: int) -> Receipt:
    time.sleep(0.01)
    if amount % 3 == 0 and current().attempt == 1:
        raise TimeoutError("the bank did not respond")
    return receipt(amount)


@task(
    queue="accounts",
    concurrency=GEOCODE_LIMITS.concurrency,
    rate=GEOCODE_LIMITS.rate_option,
)
async def geocode(address: int) -> Receipt:
    await asyncio.sleep(0.1)
    return receipt(address)


@task(
    queue="accounts",
    fair_key="{tenant}",
    concurrency_per_key=TENANT_LIMITS.concurrency,
    rate_per_key=TENANT_LIMITS.rate_option,
)
async def push_contact(tenant: str, contact: int) -> Receipt:
    await asyncio.sleep(0.1)
    return receipt(contact)


@task(queue="accounts", unique_key="sync-{customer}", on_conflict="existing")
def sync_customer(customer: int) -> Receipt:
    return receipt(customer)


@task(queue="accounts", confirm_within="2s", check_queue="accounts.check")
def invoice(number: int) -> Receipt:
    return receipt(number)


@invoice.check
def was_committed(number: int) -> bool:
    return marker(f"invoice-{number}").exists()


@task(queue="accounts", max_attempts=2)
def approve(claim: int) -> Receipt:
    if not marker(f"claim-{claim}").exists():
        current().logger.warning("claim %d has no documents", claim)
        raise LookupError(claim)
    return receipt(claim)


@task(queue="accounts")
def reimburse(approval: Receipt) -> Receipt:
    return receipt(approval.value + 1)


@task(queue="accounts")
def alert(failure: FailedTask) -> None:
    current().logger.warning("a claim failed: %s", failure.remote_message)


@task(queue="accounts")
def audit() -> Receipt:
    return receipt(sum(parent["value"] for parent in current().parent_results()))


@task(queue="search", debounce="300ms", debounce_key="index-{document}")
async def reindex(document: int, revision: int) -> Receipt:
    return receipt(revision)


@app.batch(size=10, wait="200ms", result_ttl=RESULT_TTL)
def embed(numbers: list[int]) -> list[Receipt | Exception]:
    return [
        Receipt(number, item.token) if number else DoNotRetry("nothing to embed")
        for number, item in zip(numbers, current().batch, strict=True)
    ]


@task(queue="exports")
async def export(seconds: float) -> Receipt:
    current().progress("started")
    await asyncio.sleep(seconds)
    return receipt(0)


@task(queue="imports", timeout="200ms", max_attempts=2)
async def fetch_catalogue() -> None:
    await asyncio.sleep(60)


@task(queue="imports", execution="process", max_crashes=2)
def parse_catalogue() -> None:
    os._exit(1)
