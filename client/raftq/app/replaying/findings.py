"""What a replay can find, and the remedies."""

from dataclasses import dataclass, field
from typing import Final

_DECLARE: Final = (
    "use `if run.patched(…)` with any old code under `else`, or formerly= for a rename"
)
_PROBLEMS: Final = {
    "fails": f"restore the code, or {_DECLARE}",
    "diverges": "the task continues anyway; check that it repeats no effect",
    "late": _DECLARE,
    "needs_code": "keep workers with that code, or release the tasks, which may repeat work",
    "unknown_task": "keep a task with the old name, or cancel its tasks and delete its schedules",
    "unreadable_call": "accept the old arguments too, for example with a default value",
    "unserved_queue": "move the tasks, or pass --serves QUEUE if a worker still names that queue",
    "unchecked": "nothing is known about these tasks; remove the cause, or raise the time limit",
}
_NOTICES: Final = {
    "skips": "a later step with its function and arguments would stop the task; see run.patched",
    "replaces_try": "if the failed step may have had its effect, declare the change",
    "raises": "check that this is the intended outcome",
    "added_signal": "the new signal does not wake them; they receive it when their wait ends",
    "unread_signal": 'they receive it when their wait ends; see Limits in "Deploying new code"',
    "old_branch": "keep the old branch",
    "other_app": "replay that App too, or pass --serves QUEUE if the queue is this App's",
}


@dataclass(frozen=True, slots=True)
class ReplayFinding:
    """Something that would happen to a stored task under the local code. See `App.replay`.

    Attributes:
        kind: A problem is "fails", "diverges", "late", "needs_code", "unknown_task",
            "unreadable_call" or "unchecked". A notice is "skips", "raises", "added_signal",
            "unread_signal", "replaces_try" or "old_branch".
        task: The task's name.
        text: What would happen, such as "would run 'charge card' late".
        advice: The remedy.
        is_notice: Whether the task can continue correctly anyway.
    """

    kind: str
    task: str
    text: str
    advice: str
    is_notice: bool


@dataclass(slots=True)
class ReplayReport:
    """The result of checking one task or schedule."""

    task: str
    findings: list[ReplayFinding] = field(default_factory=list[ReplayFinding])
    patches: dict[str, bool] = field(default_factory=dict[str, bool])
    public_signals: set[str] = field(default_factory=set[str])
    """The recorded waits whose `type` is known to contain no `Secret`."""
    known_signals: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])
    """The pending waits, with each signal that they accept. These need no further replay."""

    def add(self, kind: str, text: str) -> None:
        advice = _NOTICES.get(kind) or _PROBLEMS[kind]
        finding = ReplayFinding(kind, self.task, text, advice, kind in _NOTICES)
        if finding not in self.findings:
            self.findings.append(finding)

    @property
    def has_problem(self) -> bool:
        return not all(finding.is_notice for finding in self.findings)
