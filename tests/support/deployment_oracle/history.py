"""What the runs of a task did, as services and an operator would observe it."""

from msgspec import Struct


class Effect(Struct, repr_omit_defaults=True):
    """One call of a step's function, or one run of a child."""

    label: str
    argument: int
    step: str
    key: str = ""
    is_transient_failure: bool = False
    is_recorded: bool = False
    fee: int = 0


class Run(Struct, repr_omit_defaults=True):
    release: int
    round: int = 0
    state: int = 0
    effects: list[Effect] = []
    places: set[str] = set()
    outcomes: dict[str, object] = {}
    """By name, the winner of a race, and a wait's signal and value, or None for its timeout."""
    ending: str = ""
    """One of "waits", "needs code", "failed", "requeued", "dead" and "done"."""
    detail: str = ""
    result: int | None = None
    fault: str = ""
    warnings: set[str] = set()
    records: list[str] = []
    """The names of the task's steps and failures after the run."""
    is_released: bool = False
    """Whether an operator released the task after the run."""
    findings: dict[str, str] | None = None
    """By kind, what `app.replay` found, if this release was deployed just before the run."""

    was_undecided: bool = False
    """Whether any of several events could still wake the task when `app.replay` checked it."""
    has_foreign_signal: bool = False
    """Whether a wait returned a signal that it did not name."""

    def passes(self, place):
        self.places.add(place)

    def saw(self, name, outcome):
        self.outcomes[name] = outcome
        return outcome

    def received(self, name, signal, awaited):
        outcome = signal.name.partition(".")[0], signal.value
        self.has_foreign_signal |= outcome[0] not in awaited
        return self.saw(name, outcome)


class Sent(Struct):
    """A signal that preceded the run with this index, and the signals that were awaited by then."""

    round: int
    run_index: int
    outcome: tuple[str, int]
    open_signals: list[str]


class History(Struct):
    runs: list[Run] = []
    signals: list[Sent] = []
    feed: list = []
    quotes: list = []
    """The round, the name and the fee of each `Quote` that the feed has kept."""

    def __str__(self):
        return "\n".join(map(repr, [*self.runs, *self.signals, *self.feed, *self.quotes]))
