"""The rules that the history of a deployment must follow. Each round is checked on its own."""

import itertools
from collections import Counter

from tests.support.deployment_oracle import programs as p
from tests.support.deployment_oracle.interpreter import Reference
from tests.support.oracle.faults import Fault
from tests.support.oracle.interpreter import Violation


def check(deployment, history):
    """Raise Violation, or return the outcome of the round in which the code first changed."""
    groups = itertools.groupby(history.runs, lambda run: run.round)
    rounds = [_Round(deployment.program, list(runs), history) for _, runs in groups]
    outcomes = [round_.check() for round_ in rounds]
    changed = [x for x, round_ in zip(outcomes, rounds, strict=True) if len(round_.releases) > 1]
    return changed[0] if changed else "one release in each round"


def _require(condition, rule, details):
    if not condition:
        raise Violation(rule, details)


def _subsets(names):
    return [set(x) for size in range(len(names) + 1) for x in itertools.combinations(names, size)]


def _first_that_passes(references, check_one):
    """Return a reference that explains the history, or raise the violation of the last one."""
    for reference in references[:-1]:
        try:
            check_one(reference)
        except Violation:
            continue
        return reference
    check_one(references[-1])
    return references[-1]


class _Round:
    def __init__(self, program, runs, history):
        self._program, self._runs, self._history = program, runs, history
        self._last = runs[-1]
        self._edits = program.edits
        self._effects = [(run, effect) for run in runs for effect in run.effects]
        self.releases = {run.release for run in runs}
        self._is_released = any(run.is_released for run in runs)
        is_versioned = len({p.version_of(program, x) for x in self.releases}) > 1
        self._is_undeclared = any(map(self._lacks_declaration, self._edits))
        self._is_reordered = self._is_undeclared and any(
            "replay_order_lost" in x.warnings for x in runs
        )
        self._is_by_name = self._is_released or is_versioned or self._is_reordered

    def _has(self, run, edit):
        return edit in self._edits[: run.release]

    def _lacks_declaration(self, edit):
        """Deleting an `if` whose old branch the task takes is an undeclared edit too."""
        has_passed = any(edit.name in x.places and not self._has(x, edit) for x in self._runs)
        if edit.declaration in p.PATCHES:
            return has_passed and p.CLEANED in self.releases and not self._program.declares_patches
        is_mixed = len({self._has(run, edit) for run in self._runs if edit.name in run.places}) > 1
        return edit.declaration == "none" and is_mixed

    def check(self):
        self._check_repeats()
        self._check_waits_for_code()
        outcome = self._check_by_name() if self._is_by_name else self._check_exact()
        for edit in self._edits:
            if edit.kind == "add a signal" and not (self._is_by_name or self._is_undeclared):
                self._check_added_signal(edit)
            if edit.kind == "value" and len(fees := self._fees(edit)) > 1:
                _require(self._may_mix_values(edit), "both values of a patch were used", fees)
                outcome = "both values of a patch"
        self._check_verdicts()
        if self._last.ending != "done":
            outcome = "stopped"
        if self._is_released:
            return f"{outcome}, after an operator's release"
        has_waited = any(run.ending == "needs code" for run in self._runs[:-1])
        return f"{outcome}, after waiting for code" if has_waited else outcome

    # ------------------------------------------------------------ every deployment

    def _check_repeats(self):
        renamed = {edit.old[0].label for edit in self._edits if edit.declaration == "formerly"}
        for (_, first), (_, second) in itertools.combinations(self._effects, 2):
            if first.label != second.label:
                _require(not first.key or first.key != second.key, "shared key", second)
            elif first.step == second.step or first.label.partition("/")[0] in renamed:
                _require(not first.is_recorded, "recorded effect repeated", second)
                _require(first.key == second.key, "idempotency key changed", second)
            elif first.argument == second.argument or not self._is_by_name:
                _require(not first.is_recorded, "recorded effect repeated", second)

    def _check_waits_for_code(self):
        for at, run in enumerate(self._runs):
            if run.ending == "needs code" and not self._is_undeclared:
                earlier = self._runs[:at]
                may_wait = any(self._may_leave(run.release, x.release) for x in earlier)
                _require(may_wait, "the newest code waits for newer code", run.detail)
                _require(not any(x.is_released for x in earlier), "release ignored", run.detail)

    def _may_leave(self, release, other):
        """Return whether a release may wait for code after another one has run the task."""
        if release < p.NEW or not self._program.declares_patches:
            return other > release
        if release == p.CLEANED:
            return any(edit.declaration in p.PATCHES for edit in self._edits[other:])
        return release == p.REMOVED and other < p.DROPPED

    def _has_stopped(self, run):
        return run.ending == "dead" or (run.ending == "failed" and "Down" not in run.detail)

    # ------------------------------------------------------------ the old or the new program

    def _check_exact(self):
        for run in self._runs:
            _require(self._is_undeclared or not self._has_stopped(run), "task stopped", run.detail)
            _require(not run.has_foreign_signal, "a wait received another signal", run.outcomes)
        outcomes = {name: x for run in self._runs for name, x in run.outcomes.items()}
        references = [
            Reference(self._program, edits, self._last.state, outcomes)
            for edits in _subsets([edit.name for edit in self._edits])
        ]
        _first_that_passes(references, self._check_effects)
        allowed = [x for x in references if all(self._allows(x, edit) for edit in self._edits)]
        try:
            reference = _first_that_passes(allowed[::-1], self._check_effects)
        except Violation as violation:
            raise Violation("wrong branch", violation) from None
        if self._history.feed and not self._is_undeclared:
            self._check_feed(reference)
        if len(reference.edits) == len(self._edits):
            return "new program"
        return "one of two edits" if reference.edits else "old program"

    def _allows(self, reference, edit):
        """Return whether the task may take the branch that the reference takes at an edit."""
        arrivals = [x for x in self._runs if edit.name in x.places and x.ending != "needs code"]
        old = [run for run in arrivals if not self._has(run, edit)]
        if not arrivals:
            return True
        is_new = edit.name in reference.edits
        if len(old) in (0, len(arrivals)):
            return is_new == (not old)
        first = arrivals[0]
        has_record = first.ending in ("waits", "failed") and not first.fault
        is_decided = has_record and not p.is_patched_in_branch(self._program, edit)
        if edit.declaration not in p.PATCHES or self._is_undeclared or not is_decided:
            return True
        if not self._has(first, edit):
            return not is_new
        if self._program.declares_patches:
            return is_new
        return is_new or any(f"old {edit.name}" in run.places for run in old)

    def _check_effects(self, reference):
        done = set()
        for run, effect in self._effects:
            expected = reference.effects.get(effect.label)
            if expected and expected.argument == effect.argument and expected.after <= done:
                if not effect.is_transient_failure:
                    done.add(effect.label)
            else:
                _require(self._leaves_no_trace(run, effect), "effects of neither program", effect)
        self._check_end(self._last, reference, done)

    def _leaves_no_trace(self, run, effect):
        """No worker can know of a step that a crash or a lost lease has left without a record."""
        is_interrupted = run.fault == Fault.SHUTDOWN and not effect.is_recorded
        if (effect.is_transient_failure or is_interrupted) and self._is_undeclared:
            return True
        firsts = [x.new[0] for x in self._edits if self._marks_its_first_step(run, x)]
        if effect.step in [step.name for step in firsts]:
            return False
        is_cut_off = run.fault in (Fault.CRASH, Fault.LOST_LEASE)
        return is_cut_off and not effect.is_recorded and run.ending != "done"

    def _marks_its_first_step(self, run, edit):
        """Return whether the run records a patch just before a step that old code lacks."""
        is_marked = edit.declaration == "patched" and run.release in (p.PARTIAL, p.NEW)
        is_new = edit.kind in ("insert", "replace") and isinstance(edit.new[0], p.Step)
        return is_marked and is_new and len(self._edits) == 1

    def _check_end(self, run, reference, done):
        if run.ending == "done":
            required = {label for label, x in reference.effects.items() if not x.is_optional}
            _require(required <= done, "missing effect", required - done)
            _require(run.result == reference.result, "wrong result", reference.result)

    def _check_feed(self, reference):
        items = Counter(label for round_, label in self._history.feed if round_ == self._last.round)
        required = Counter(x for x in reference.items if not reference.effects[x].is_optional)
        _require(required <= items <= Counter(reference.items), "wrong feed", reference.items)

    def _fees(self, edit):
        """Return the values of an edit that recorded steps and the feed have received."""
        names = {node.name for node in edit.new}
        used = [
            (effect.label.partition("/")[0], effect.fee)
            for run, effect in self._effects
            if effect.is_recorded or run.ending == "done"
        ]
        used += [quote for round_, *quote in self._history.quotes if round_ == self._last.round]
        return {fee for name, fee in used if name in names}

    def _may_mix_values(self, edit):
        """Code without the `if` passes an undeclared patch, and does not record its own value."""
        if self._program.declares_patches:
            return self._is_released
        releases = [run.release for run in self._runs if edit.name in run.places]
        return releases != sorted(releases) or self._is_by_name or self._is_undeclared

    def _check_added_signal(self, edit):
        """From then on, new code receives the older of the added signal and the usual one."""
        wait, runs = edit.new[0], self._history.runs
        usual, added = wait.signals
        signals = [sent for sent in self._history.signals if sent.round == self._last.round]
        order = [sent.outcome for sent in signals]
        if (added, 0) not in order:
            return
        at = order.index((added, 0))
        if any(run.fault or not self._has(run, edit) for run in runs[signals[at].run_index :]):
            return
        seen = [x for name, x in self._last.outcomes.items() if name.split("/")[0] == wait.name]
        if (added, 0) in seen:
            seen = seen[: seen.index((added, 0))]
        elif usual.startswith(p.NEVER):
            _require(usual not in signals[at].open_signals, "added signal ignored", added)
        _require(not set(seen) & set(order[at:]), "added signal ignored", added)

    # ------------------------------------------------------------ records that are found by name

    def _check_by_name(self):
        """Each run continues its own program from the records of the earlier runs."""
        inherited = {}
        for at, run in enumerate(self._runs):
            reference = self._continued(run, inherited)
            self._check_continuation(run, reference, inherited)
            self._check_newer_records(self._runs[:at], run, reference)
            self._check_warning(run, reference, inherited)
            inherited |= {effect.label: effect for effect in run.effects if effect.is_recorded}
        return "continued by name"

    def _continued(self, run, inherited):
        applied = {x.name for x in self._edits[: run.release] if f"old {x.name}" not in run.places}
        return Reference(self._program, applied, run.state, run.outcomes, inherited)

    def _check_continuation(self, run, reference, inherited):
        done = set(inherited)
        for effect in run.effects:
            expected = reference.effects.get(effect.label)
            is_expected = expected and expected.argument == effect.argument
            _require(is_expected and expected.after <= done, "unexpected effect", effect)
            done.add(effect.label)
        _require(
            run.ending != "done" or not reference.conflicts,
            "task did not stop",
            reference.conflicts,
        )
        self._check_end(run, reference, done)
        if self._has_stopped(run) and not self._is_undeclared:
            tried = {x.label: x for _, x in self._effects if x.step in run.records}
            conflicts = reference.conflicts or self._continued(run, tried).conflicts
            may_stop = conflicts or any(self._reuses_name(run, x) for x in self._edits)
            _require(may_stop, "task stopped under a version", run.detail)

    def _reuses_name(self, run, edit):
        """Return whether a record of the other code has this code's name, but another type."""
        if edit.kind not in ("type", "wait") or edit.old[0].name != edit.new[0].name:
            return False
        return any(name.partition("/")[0] == edit.old[0].name for name in run.records)

    def _check_newer_records(self, earlier, run, reference):
        """Older code continues only if it would have made the records of the newer code too."""
        version = p.version_of(self._program, run.release)
        newer = [x for x in earlier if p.version_of(self._program, x.release) > version]
        if not newer or any(x.is_released for x in earlier):
            return
        labels = {effect.label for effect in run.effects}
        for effect in [x for other in newer for x in other.effects if x.is_recorded]:
            _require(not self._has_stopped(run), "older code stopped the task", run.detail)
            expected = reference.effects.get(effect.label)
            if labels or run.ending == "done":
                is_same = expected and not expected.after & labels
                _require(is_same, "older code overrode a newer record", effect)

    def _check_warning(self, run, reference, inherited):
        recorded = [reference.effects.get(label) for label in inherited]
        labels = {effect.label for effect in run.effects}
        is_late = any(expected and expected.after & labels for expected in recorded)
        is_undisturbed = self._last.ending == "done" and not any(x.fault for x in self._runs)
        if is_late and None in recorded and is_undisturbed:
            has_warned = any("steps_replaced" in x.warnings for x in self._runs)
            _require(has_warned, "no warning of replaced steps", labels)

    # ------------------------------------------------------------ the verdict of app.replay

    def _check_verdicts(self):
        earlier = []
        for _, group in itertools.groupby(self._runs, lambda run: run.release):
            runs = list(group)
            if runs[0].findings is not None:
                self._check_verdict(runs[0].findings, earlier, runs)
            earlier += runs

    def _check_verdict(self, findings, earlier, runs):
        """Compare the findings with the runs of their release, up to the next deployment."""
        if any(run.release == p.REMOVED for run in earlier):  # Its records look like old ones.
            findings = {kind: text for kind, text in findings.items() if kind != "patch_order"}
        events = [event for run in runs for event in self._problems(earlier, run)]
        _require(findings or not events, "the check missed a problem", events)
        if "late" in findings:  # What follows may depend on the value of the late step.
            _require(self._may_be_late(earlier, runs[0]), "false alarm of the check", findings)
        elif runs[0].was_undecided:
            return  # The check tries each event, and only one of them happens.
        elif events:
            _require(findings.keys() & events, "the check found another problem", findings)
        elif runs[-1].ending == "done" and not self._is_reordered:
            _require(not findings, "false alarm of the check", findings)

    def _problems(self, earlier, run):
        if self._is_by_name and earlier and run.effects:
            steps_before = self._continued(run, {}).steps_before
            passed = [*earlier[-1].records, earlier[-1].detail]
            previous = self._continued(earlier[-1], {}).steps_before
            for effect, name in itertools.product(run.effects, passed):
                keeps_its_order = name in previous.get(effect.step, ())
                if effect.label in steps_before.get(name, ()) and not keeps_its_order:
                    yield "late"
        if self._has_stopped(run):
            yield "fails"
        if run.ending == "needs code":
            yield "needs_code"

    def _may_be_late(self, earlier, run):
        """Return whether other code has passed an edit that only a version declares."""
        return any(
            edit.name in other.places and self._has(other, edit) != self._has(run, edit)
            for edit in self._edits
            if edit.declaration == "version" or self._lacks_declaration(edit)
            for other in earlier
        )
