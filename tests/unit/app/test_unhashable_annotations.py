"""Metadata that cannot be hashed, such as a dict in `Annotated`, does not affect decoding."""

from dataclasses import dataclass
from typing import Annotated

from raftq import App


@dataclass
class File:
    name: str


@dataclass
class Directory:
    children: "list[Annotated[Directory, {'doc': 'a subdirectory'}]]"


def echo(entry: File | Directory) -> File | Directory:
    return entry


def test_a_record_may_refer_to_itself_through_an_unhashable_annotation():
    app, tree = App(), Directory([Directory([])])
    with app.testing() as testing:
        job = app.task(echo).enqueue(tree)
        testing.run_pending()
        assert job.result() == tree
