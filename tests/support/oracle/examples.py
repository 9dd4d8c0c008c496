"""The smallest programs with each mistake and each asyncio idiom."""

from tests.support.oracle.programs import (
    ENDLESS,
    FOREVER,
    Concurrent,
    Echo,
    Invalid,
    Loop,
    Malformed,
    Program,
    Sleep,
    SoftDeadline,
    Step,
    Try,
    Wait,
)
from tests.support.oracle.strategies import LISTENER, time_out


def strict(*body, **options):
    return Program(body, is_async=True, is_strict=True, **options)


def race(*branches):
    return Concurrent(branches, "race")


def handler(ending):
    return Program((Try((Step(FOREVER),), (Step(),), ending=ending),))


REMINDERS = Concurrent(((LISTENER,), (Step(), Loop((Sleep(),)))), "background")
EXAMPLES = {
    "caught repeated name": strict(Try((Invalid("repeated name"),)), Step()),
    "caught unstorable value": strict(Try((Invalid("unstorable value"),), (Step(),))),
    "caught limit": strict(Try((Invalid("large value"),))),
    "raise in a helper": handler("raise other in helper"),
    "accident in a handler": handler("KeyError"),
    "corrected signal": Program((Malformed(),)),
    "manual retry": Program((Malformed(is_corrected=False),)),
    "soft deadline": strict(SoftDeadline(then=Sleep())),
    "order of done": strict(SoftDeadline(prompt=5)),
    "as_completed": strict(Concurrent(((Step(), Sleep()),) * 3, "as_completed")),
    "signal beats sleep": strict(race((Sleep(ENDLESS, loses=True),), (Wait(),))),
    "sleep beats signal": strict(race((LISTENER,), (Sleep(),))),
    "listener": strict(REMINDERS),
    "cancellation next to a listener": strict(REMINDERS, cancel_at=1),
    "timer keeps running": strict(race((time_out(1.5),), (Sleep(wins=True), Sleep(loses=True)))),
    "signals from a step": Program((Echo((1, 1)),)),
    "changed argument": strict(Sleep(), mistake="step_changed_argument"),
    "enqueue outside a step": strict(Sleep(), mistake="enqueue_outside_step"),
}
