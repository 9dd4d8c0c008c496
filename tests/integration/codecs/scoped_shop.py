"""The App of `test_scoped_tokens.py`. Its store and its database are in the working directory."""

import sqlalchemy as sa

from raftq import App, current
from raftq.codecs import Encrypt, Offload
from raftq.sqlalchemy import transactional

QUEUE = "shop.orders"


def build(keys, addresses=None, **access):
    codecs = [Encrypt(keys), Offload("store", above=1_000)]
    app = App(addresses, codecs=codecs, spread=[QUEUE], **access)
    engine = sa.create_engine("sqlite:///shop.db", poolclass=sa.NullPool)

    def insert(db: sa.Connection, text: str) -> str:
        db.execute(sa.text("INSERT INTO entries VALUES (:text)"), {"text": text})
        if text == "declined":
            raise ValueError(text)
        return text

    @app.task(name="shout", queue=QUEUE)
    def shout(text: str) -> str:
        return text.upper()

    def order(text: str) -> str:
        run = current()
        stored = run.step("insert", transactional(engine, insert), text)
        try:
            run.step("decline", transactional(engine, insert), "declined")
        except ValueError as error:
            stored += str(error)
        (loud,) = run.join("join", [run.spawn("spawn", shout.draft(text))])
        run.step("remind", app.job(run.task_id).signal, "reminder")
        run.wait_signal("reminder")
        return stored + loud + run.wait_signal("approve", type=str).value

    for execution in ("thread", "process"):
        app.durable(name=execution, queue=QUEUE, execution=execution)(order)
    return app


app = build(["old-" + "k" * 40])
