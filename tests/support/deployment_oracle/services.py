"""The App whose code is deployed, and the functions that the generated source calls."""

import asyncio
import sys
from dataclasses import dataclass
from functools import cache
from types import ModuleType

from tests.support.deployment_oracle import programs as p
from tests.support.deployment_oracle.source import source_of
from tests.support.oracle.faulty_worker import new_codecs
from tests.support.oracle.programs import mix

import raftq


class Declined(Exception):
    pass


def _define_declined(module, name):
    """Give `Declined` its place in a release, which keeps aliases at the earlier places."""
    sys.modules.pop("card_errors", None)
    Declined.__module__, Declined.__name__, Declined.__qualname__ = module, name, name
    for place in ("shop_errors", module):
        sys.modules[place] = ModuleType(place)
        vars(sys.modules[place]).update({"Declined": Declined, name: Declined})


class Down(Exception):
    pass


@dataclass
class Receipt:
    number: int

    def __int__(self):
        return self.number


@dataclass
class LongerReceipt:
    """The next release's `Receipt`."""

    number: int
    remark: str | None = None

    __int__ = Receipt.__int__


LongerReceipt.__name__ = LongerReceipt.__qualname__ = "Receipt"


_RETURN_TYPES = {
    "charge": int,
    "ship": int,
    "as_text": str,
    "as_receipt": Receipt,
    "as_longer_receipt": LongerReceipt,
}
_RETYPED = {"as_text": "charge", "as_longer_receipt": "as_receipt"}
"""These stand for the next release of another function, and so have its name."""


async def race(*coroutines):
    """Return the index of the coroutine that finishes first, and cancel the other."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winner = next(task for task in tasks if task.done())
        winner.result()
        return tasks.index(winner)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@cache
def shop_for(is_async, has_codecs):
    return Shop(is_async, has_codecs)


class Shop:
    """An App whose tasks can be replaced while its testing mode keeps the cluster."""

    def __init__(self, is_async, has_codecs):
        self.app = raftq.App(codecs=new_codecs() if has_codecs else [])
        self.trial = None
        self._is_async = is_async
        self._declare = cache(self._declare)
        self._names = {name: self._service(name, kind) for name, kind in _RETURN_TYPES.items()}
        self._names |= {"mix": mix, "gather": asyncio.gather, "race": race, "group": self._group}
        self._names |= {"Declined": Declined, "WaitTimeout": raftq.WaitTimeout}

    def deploy(self, program, release):
        kinds = {edit.kind for edit in p.edits_in(program, release)}
        if "child's module and field" in kinds:
            kinds |= {"child's module", "child's field"}
        _define_declined(
            "card_errors" if "move an exception" in kinds else "shop_errors",
            "CardDeclined" if "rename an exception" in kinds else "Declined",
        )
        self._argument_type = LongerReceipt if "child's field" in kinds else Receipt
        module = "shop.shipping" if "child's module" in kinds else "shop.tasks"
        queue = "other" if "child's queue" in kinds else "children"
        version = p.version_of(program, release)
        patches = p.declared_patches(program, release)
        self.app._registry._named = self._declare(
            version, patches, self._argument_type, queue, module
        )
        exec(source_of(program, release), self._names)

    def _declare(self, version, patches, argument_type, child_queue, child_module):
        def parent(round_: int, state: int) -> int:
            log = self.trial.start_run(round_, state)
            return self._names["main"](raftq.current(), log, round_, state)

        def child(label: str, receipt: argument_type) -> int:
            return self.trial.child_effect(label, receipt.number)

        async def async_parent(round_: int, state: int) -> int:
            return await parent(round_, state)

        async def async_child(label: str, receipt: argument_type) -> int:
            return child(label, receipt)

        self.app._registry._named = {}
        options = {"version": version, "max_attempts": 5, "backoff": 1, "max_crashes": 1_000}
        options.update([patches])
        self.app.durable(name="parent", **options)(async_parent if self._is_async else parent)
        function = async_child if self._is_async else child
        function.__name__ = function.__qualname__ = "child"  # With `name=`, it has no module.
        function.__module__ = child_module
        self.app.task(queue=child_queue)(function)
        return self.app._registry._named

    def _group(self, name, members, state):
        child, argument = self.app.tasks["child"], self._argument_type(state)
        return self.app.group(child.s(f"{name}:{member}", argument) for member in members)

    def _service(self, name, return_type):
        def call(label, argument, details) -> return_type:
            return return_type(self.trial.step_effect(label, argument, *details))

        async def async_call(label, argument, details) -> return_type:
            await self.trial.latency(label)
            return call(label, argument, details)

        function = async_call if self._is_async else call
        function.__name__ = function.__qualname__ = _RETYPED.get(name, name)
        return function
