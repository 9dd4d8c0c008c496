"""Generates deployments from seeds, and shrinks those that fail."""

import itertools
import random

from msgspec.structs import replace
from tests.support.deployment_oracle import programs as p

COMPATIBLE_EDITS = ("add a signal", "add a field", *p.CHILD_EDITS, *p.EXCEPTION_EDITS)
OTHER_EDITS = ("insert", "remove", "rename", "replace", "reorder", "type", "group", "wait")
DEPLOYMENTS = (
    "at once",
    "mixed workers",
    "rollback",
    "one edit at a time",
    "if deleted",
    "if deleted gradually",
    "operator's release",
)
STAGED_DEPLOYMENTS = ("stages in any order", "patch dropped", "name removed", "stage skipped")


def distinct_deployments(seed):
    """Yield deployments that differ in more than their seeds."""
    seen = set()
    for number in itertools.count():
        deployment = _Generator(f"{seed} {number}").deployment()
        shape = replace(deployment.program, seed=0), deployment.releases
        if shape not in seen:
            seen.add(shape)
            yield deployment


def sample(seed, count):
    return list(itertools.islice(distinct_deployments(seed), count))


class _Generator:
    def __init__(self, seed):
        self._random = random.Random(seed)
        self._numbers = itertools.count(1)
        self._is_async = self._one_in(2)

    def _one_in(self, count):
        return self._random.randrange(count) == 0

    def _pick(self, *choices):
        return self._random.choice(choices)

    def _name(self, kind):
        return f"{kind}{next(self._numbers)}"

    # ------------------------------------------------------------ programs

    def _block(self, depth, in_branch, size_max=2):
        return tuple(self._node(depth, in_branch) for _ in range(self._random.randint(1, size_max)))

    def _node(self, depth, in_branch):
        kinds = ["step"] * 4 + ["wait"] * 4 + ["spawn"]
        if depth:
            kinds += ["saga", "loop"] + ["gather", "gather", "race"] * self._is_async
        match self._pick(*kinds):
            case "step":
                return self._failing_step(in_branch) if self._one_in(4) else self._step()
            case "wait":
                return self._wait(in_branch)
            case "spawn":
                return self._spawn(self._block(0, in_branch, 1) if self._one_in(3) else ())
            case "saga":
                return self._step(failure="caught", handler=self._block(depth - 1, in_branch))
            case "loop":
                return p.Loop(self._block(depth - 1, in_branch))
            case "gather":
                return p.Gather(self._block(depth - 1, True), self._block(depth - 1, True))
        rivals = [self._step() if self._one_in(2) else self._wait(True) for _ in range(2)]
        return p.Race(self._name("race"), tuple(rivals))

    def _step(self, **fields):
        function = self._pick("charge", "ship")
        return p.Step(self._name("step"), function, is_used=self._one_in(2), **fields)

    def _failing_step(self, in_branch):
        return self._step(failure=self._pick("retried", "caught", *["escapes"] * (not in_branch)))

    def _wait(self, in_branch):
        if self._one_in(3):
            return p.Sleep(self._name("wait"))
        return self._signal_wait(may_share=not in_branch)

    def _signal_wait(self, may_share):
        signal = self._pick(self._name("signal"), self._name(p.NEVER), *[p.SHARED] * 2 * may_share)
        style = self._pick("generated", "generated", "explicit", "first")
        return p.Wait(self._name("wait"), (signal,), style)

    def _spawn(self, body=()):
        ending = self._pick("join", "join", "first", "none")
        return p.Spawn(self._name("group"), self._pick("a", "ab"), ending, body)

    # ------------------------------------------------------------ edits

    def _with_edit(self, program, name, declarations):
        places = [x for x in p.blocks_in(program) if _may_hold_an_edit(x[1])]
        block, around, put = self._pick(*places)
        in_branch = any(isinstance(node, p.Gather) for node in around)
        declaration = self._pick(*declarations)
        kinds = {"formerly": ["rename"], "compatible": ["add a signal", *COMPATIBLE_EDITS]}
        kinds |= dict.fromkeys(p.PATCHES, (*OTHER_EDITS, "value"))
        kind = self._pick(*kinds.get(declaration, OTHER_EDITS))
        old, new = self._change(kind, declaration, in_branch)
        prefix = self._block(0, in_branch) if declaration == "patched prefix" else ()
        edit = p.Edit(name, kind, declaration, old, new, prefix)
        program = put(self._inserted(block, edit, len(block)))
        if any(isinstance(node, p.Quote) for node in new):
            program = replace(program, emits=True)
        if declaration == "patched flag":
            last = next(at for at, node in enumerate(program.body) if edit in p.walk(node))
            return replace(program, body=self._inserted(program.body, p.Flag(name), last))
        return program

    def _inserted(self, block, node, index_max):
        at = self._random.randint(0, index_max)
        return (*block[:at], node, *block[at:])

    def _change(self, kind, declaration, in_branch):
        """Return the old and the new block."""
        step = self._failing_step(in_branch) if self._one_in(3) else self._step()
        some = self._block(0, in_branch) if self._one_in(2) else (step,)
        match kind:
            case "insert":
                return (), some
            case "remove":
                return some, ()
            case "replace":
                return some, (self._step(),)
            case "reorder":
                other = self._step()
                return self._pick(
                    ((other, *some), (*some, other)), ((*some, other), (other, *some))
                )
            case "rename":
                old, new = step, replace(step, is_renamed=True)
            case "type":
                old = replace(self._step(), function="charge")
                is_renamed = declaration in p.PATCHES and self._one_in(2)
                new = replace(old, function="as_text", is_renamed=is_renamed)
            case "add a field":
                old = replace(self._step(), function="as_receipt")
                new = replace(old, function="as_longer_receipt")
            case "group":
                old = replace(self._spawn(), members="ab")
                new = replace(old, members=self._pick("cab", "abc", "b", "ac"))
            case "wait":
                old, new = self._wait(in_branch), self._wait(in_branch)
                if declaration in p.PATCHES and self._one_in(3):
                    new = replace(new, name=old.name)
            case "add a signal":
                old = self._signal_wait(may_share=not in_branch)
                new = replace(old, signals=(*old.signals, self._name(p.ADDED)))
            case "value":
                offer = self._pick(step, p.Quote(self._name("quote"), 0))
                return with_fees(offer, self._wait(in_branch), self._step())
            case _ if kind in p.EXCEPTION_EDITS:
                old = new = self._step(failure="caught", handler=some)
            case _:
                old = new = self._spawn()
        return (old,), (new,)

    # ------------------------------------------------------------ deployments

    def deployment(self):
        kind = self._pick(*DEPLOYMENTS, *DEPLOYMENTS[:3], DEPLOYMENTS[0])
        if self._one_in(5):
            kind = self._pick(*STAGED_DEPLOYMENTS, *STAGED_DEPLOYMENTS[:1] * 2)
        program = self._program(kind)
        if kind == "operator's release" and any(x.kind in p.EXCEPTION_EDITS for x in program.edits):
            kind = "rollback"  # A release cannot supply a missing class.
        # Without the call, a task between a patch and its edit has the records of an old task.
        is_early = any(
            edit.declaration in p.PATCHES[1:] or p.is_patched_in_branch(program, edit)
            for edit in program.edits
        )
        if kind == "if deleted gradually" and is_early and not program.declares_patches:
            program = replace(program, keeps_patch_calls=True)
        return p.Deployment(
            program,
            self._releases(kind, program),
            kind,
            fault_spacing=self._pick(0, 0, 6, 12),
            wakes_first=self._one_in(3),
        )

    def _program(self, kind):
        body = self._block(2, False, 3)
        if self._is_async and self._one_in(4):
            body = (p.Gather(self._block(1, True), self._block(0, True)),)
        program = p.Program(
            body,
            self._is_async,
            rounds=1 + self._one_in(6),
            emits=self._one_in(6),
            has_codecs=self._one_in(10),
            has_early_signals=self._one_in(5),
            seed=self._random.randrange(1_000),
            declares_patches=kind in STAGED_DEPLOYMENTS or self._one_in(2),
        )
        checked = (*p.PATCHES, "patched", "formerly", "compatible", "compatible")
        first = self._pick(checked, checked, checked, ["version"], ["none"])
        if kind.startswith("if deleted") or kind in STAGED_DEPLOYMENTS:
            first = p.PATCHES
        elif kind == "operator's release":
            first = self._pick(p.PATCHES, ["version"])
        program = self._with_edit(program, "edit1", first)
        if kind == "one edit at a time" or self._one_in(3):
            program = self._with_edit(program, "edit2", self._pick(first, checked))
        if not _count_waits(program) or not self._one_in(4):
            return replace(program, body=(*program.body, p.Sleep("last")))
        return program

    def _releases(self, kind, program):
        waits = _count_waits(program) * program.rounds

        def runs(release, count_min, count_max):
            return (release,) * self._random.randint(count_min, max(count_min, count_max))

        def mixed(*releases):
            return tuple(self._pick(*releases) for _ in range(waits + 2))

        start = runs(p.OLD, 0, waits // 2)
        start += runs(p.NEW, 1, waits - len(start))
        match kind:
            case "at once":
                return (*runs(p.OLD, 1, waits), p.NEW)
            case "mixed workers":
                return (*self._random.sample([p.OLD, p.NEW], 2), *mixed(p.OLD, p.NEW), p.NEW)
            case "rollback":
                return (*start, *runs(p.OLD, 1, 4), p.NEW)
            case "one edit at a time":
                middle = (*runs(p.OLD, 0, waits // 2), *runs(p.PARTIAL, 1, waits // 2))
                return (*middle, *mixed(p.OLD, p.PARTIAL, p.NEW) * self._one_in(2), p.NEW)
            case "if deleted":
                return (*start, p.CLEANED)
            case "if deleted gradually":
                both = p.NEW, p.CLEANED
                return (*self._random.sample(both, 2), *mixed(*both), p.CLEANED)
            case "stages in any order":
                return (*mixed(p.OLD, p.PARTIAL, p.NEW, p.CLEANED, p.CLEANED), p.NEW)
            case "patch dropped":
                return (*mixed(p.NEW, p.CLEANED, p.DROPPED), p.DROPPED)
            case "name removed":
                return (*mixed(p.DROPPED, p.REMOVED), p.REMOVED)
            case "stage skipped":
                return (*runs(self._pick(p.NEW, p.CLEANED), 1, waits), p.REMOVED, p.DROPPED)
        return (*start, p.OLD)


def with_fees(offer, wait, funding):
    """Return the old and the new block of an edit that changes a value on both sides of a wait."""
    fees = p.OLD_FEE, p.NEW_FEE
    return [(replace(offer, fee=fee), wait, replace(funding, fee=fee)) for fee in fees]


def _may_hold_an_edit(around):
    is_unreachable = isinstance(around[-1], p.Step) and around[-1].failure != "caught"
    return not (is_unreachable or any(isinstance(node, p.Edit) for node in around))


def _count_waits(node):
    """Estimate how often the old program is suspended."""
    inner = [x for field in node.blocks for x in getattr(node, field)]
    count = sum(map(_count_waits, [*inner, *getattr(node, "old", ())]))
    match node:
        case p.Loop():
            return 2 * count
        case p.Sleep() | p.Wait() | p.Spawn(ending="join" | "first"):
            return count + 1
        case p.Step(failure="retried" | "escapes"):
            return count + 1
    return count


# ---------------------------------------------------------------- shrinking


def shrink(deployment, still_fails):
    """Return a deployment that fails like this one, and that no single simplification keeps so."""
    while simpler := next(filter(still_fails, _simpler_deployments(deployment)), None):
        deployment = simpler
    return deployment


def _simpler_deployments(deployment):
    yield from _with_defaults(deployment, fault_spacing=0, wakes_first=False)
    releases = deployment.releases
    shorter = dict.fromkeys(releases[:at] + releases[at + 1 :] for at in range(len(releases) - 1))
    for fewer in shorter:
        yield replace(deployment, releases=fewer)
    for program in filter(_is_valid, _simpler_programs(deployment.program)):
        for schedule in [releases, *shorter]:
            yield replace(deployment, program=program, releases=schedule)


def _with_defaults(value, **defaults):
    return [replace(value, **{k: v}) for k, v in defaults.items() if getattr(value, k) != v]


def _simpler_programs(program):
    yield from _with_defaults(
        program, rounds=1, emits=False, has_codecs=False, has_early_signals=False, is_async=False
    )
    for block, _, put in p.blocks_in(program):
        for at, node in enumerate(block):
            for simpler in dict.fromkeys(_simpler_nodes(node)):
                changed = put((*block[:at], *simpler, *block[at + 1 :]))
                yield changed
                if isinstance(node, p.Edit) and (flag := p.Flag(node.name)) in changed.body:
                    yield replace(changed, body=tuple(x for x in changed.body if x != flag))


def _simpler_nodes(node):
    yield ()
    yield from (getattr(node, field) for field in node.blocks)
    if isinstance(node, p.Wait | p.Spawn):
        yield (p.Sleep(node.name),)
    if isinstance(node, p.Edit):
        yield from (node.old, node.new)
        if node.declaration in p.PATCHES[1:] and not node.prefix:
            yield (replace(node, declaration="patched"),)


def _is_valid(program):
    nodes = list(p.walk(program))
    flags = [p.Flag(edit.name) for edit in program.edits if edit.declaration == "patched flag"]
    needs_loop = any(isinstance(node, p.Gather | p.Race) for node in nodes)
    has_its_flags = {node for node in nodes if isinstance(node, p.Flag)} == set(flags)
    return has_its_flags and (program.is_async or not needs_loop)
