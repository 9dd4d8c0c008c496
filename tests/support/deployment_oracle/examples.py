"""Deployments that have revealed bugs, and that a small sample rarely generates."""

from msgspec.structs import replace
from tests.support.deployment_oracle.generation import with_fees
from tests.support.deployment_oracle.programs import (
    ADDED,
    CLEANED,
    NEVER,
    NEW,
    OLD,
    SHARED,
    Deployment,
    Edit,
    Flag,
    Gather,
    Program,
    Quote,
    Race,
    Sleep,
    Spawn,
    Step,
    Wait,
)

AT_ONCE, ROLLBACK = (OLD, NEW), (NEW, OLD, NEW)


def deploy(releases, *body, **options):
    is_async = any(isinstance(node, Gather | Race) for node in body)
    return Deployment(Program((*body, Sleep("last")), is_async, **options), releases)


def edit(kind, declaration, old, new, name="edit"):
    return Edit(name, kind, declaration, (old,), (new,))


def replaced(declaration, failure="none"):
    return edit("replace", declaration, Step("old", failure=failure), Step("new", failure=failure))


def unchanged(kind, node):
    return edit(kind, "compatible", node, node)


def changed_value(declaration, offer):
    return Edit("edit", "value", declaration, *with_fees(offer, Sleep("think"), Step("fund")))


def _in_handler(*block):
    return Step("declined", failure="caught", handler=block)


_A, _B, _SLEEP = Step("a", is_used=True), Step("b", is_used=True), Sleep("sleep")
_INSERTED = Edit("edit", "insert", "version", new=(Step("new"),))
_SWAPPED = Edit("edit", "reorder", "patched", (_A, _B), (_B, _A))
_ANSWERED, _UNANSWERED = Wait("wait", ("yes",), "explicit"), Wait("wait", (NEVER,), "explicit")
_WIDENED = edit("add a signal", "compatible", Wait("wait", (NEVER,)), Wait("wait", (NEVER, ADDED)))

EXAMPLES = {
    # With this seed, a shutdown interrupts the old step after its effect.
    "shutdown in the old branch": replace(
        deploy(AT_ONCE, replaced("patched"), seed=4), fault_spacing=6
    ),
    # With this seed, both rivals are recorded, and only a replay cancels the slower one.
    "cancelled record before a retired patch": replace(
        deploy(
            (NEW, NEW, CLEANED),
            Race("race", (_A, _B)),
            _SLEEP,
            replaced("patched"),
            declares_patches=True,
            seed=18,
        ),
        fault_spacing=6,
    ),
    "patched argument": deploy(ROLLBACK, changed_value("patched", Step("offer"))),
    "patched item": deploy(ROLLBACK, changed_value("patched", Quote("offer", 0)), emits=True),
    "renamed exception": deploy(ROLLBACK, unchanged("rename an exception", _in_handler())),
    "moved exception": deploy(ROLLBACK, unchanged("move an exception", _in_handler())),
    "moved child": deploy(AT_ONCE, unchanged("child's module", Spawn("jobs"))),
    "moved child with a new field": deploy(
        AT_ONCE, unchanged("child's module and field", Spawn("jobs"))
    ),
    "old code tries the old branch": deploy(
        ROLLBACK, Flag("edit"), _SLEEP, replaced("patched flag", "escapes")
    ),
    "late step in a branch": deploy(AT_ONCE, Gather((_INSERTED, _A), (_SLEEP,))),
    "second call of a function in a handler": deploy(AT_ONCE, _in_handler(_INSERTED, _A)),
    "two patches deleted gradually": deploy(
        (NEW, CLEANED, *[NEW] * 6, CLEANED),
        edit("replace", "patched", _A, _SLEEP),
        edit("group", "patched", Spawn("jobs"), Spawn("jobs", "ac"), "other"),
    ),
    "timeout of the other branch's wait": deploy(
        ROLLBACK, edit("wait", "patched", _ANSWERED, _UNANSWERED)
    ),
    "old code with another order": deploy(ROLLBACK, _in_handler(_SWAPPED)),
    "old code with another order in a branch": deploy(
        ROLLBACK, Gather((_in_handler(_SWAPPED),), ())
    ),
    "late step after a lower version continued the old branch": deploy(
        (OLD, *ROLLBACK),
        edit("replace", "patched", _SLEEP, _A, "patch"),
        Sleep("second"),
        _INSERTED,
    ),
    "added signal before a second wait for the usual one": deploy(
        (OLD, NEW, *ROLLBACK),
        _SLEEP,
        edit("add a signal", "compatible", Wait("wait"), Wait("wait", (SHARED, ADDED))),
        _A,
        Wait("second"),
    ),
    "wait of a lower version before one with an added signal": deploy(
        AT_ONCE,
        Edit("version", "reorder", "version", (_A, _B), (_B, _A)),
        Wait("first"),
        edit("add a signal", "compatible", Wait("wait"), Wait("wait", (SHARED, ADDED))),
    ),
    "name added after a timeout in a branch": deploy(
        (OLD, *AT_ONCE), Gather((_WIDENED, _A), (_SLEEP, Sleep("second")))
    ),
    "name added after a lower version's timeout, next to a new wait": deploy(
        (OLD, OLD, NEW),
        Gather(
            (_A, _WIDENED, edit("group", "version", Spawn("jobs"), Spawn("jobs", "b"), "version")),
            (_SLEEP, Wait("second", (f"{NEVER}2",))),
        ),
    ),
}
