"""Tasks that use Flask-SQLAlchemy. Run `raftq worker subscribers:app`."""

import asyncio
import os

from flask import Flask
from flask.ctx import AppContext
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from raftq import App, Context, Hook, current


class Base(DeclarativeBase):
    pass


class Subscriber(Base):
    __tablename__ = "subscribers"
    address: Mapped[str] = mapped_column(primary_key=True)


site = Flask(__name__)
site.config["SQLALCHEMY_DATABASE_URI"] = os.environ.get("DATABASE_URL", "sqlite:///site.sqlite3")
db = SQLAlchemy(site, model_class=Base)


class FlaskContext(Hook):
    """Run each attempt in an application context of its own, like a request."""

    def running(self, context: Context) -> AppContext:
        return site.app_context()


app = App(hooks=[FlaskContext()])


@app.task
def subscribe(address: str) -> None:
    db.session.merge(Subscriber(address=address))
    db.session.commit()


def is_subscribed(address: str) -> bool:
    with site.app_context():
        return db.session.get(Subscriber, address) is not None


@app.durable
async def count_subscribed(addresses: list[str]) -> int:
    steps = [current().astep(address, is_subscribed, address) for address in addresses]
    return sum(await asyncio.gather(*steps))
