"""Writes a release of a program as the Python that a team would deploy.

The source uses the names of `services.py`. It reports to `log` which places it passes, and the
outcomes that the program alone does not determine.
"""

from tests.support.deployment_oracle import programs as p

WAIT_SECONDS = 10


def source_of(program, release):
    return "\n".join(_Writer(program, release).function())


def _indented(lines):
    return [f"    {line}" for line in lines or ["pass"]]


class _Writer:
    def __init__(self, program, release):
        self._program = program
        self._edits = {edit.name for edit in p.edits_in(program, release)}
        self._has_patches = release < p.CLEANED
        self._loops = 0

    def function(self):
        header = f"{'async ' * self._program.is_async}def main(run, log, round_, state):"
        body = self._block(self._program.body)
        if self._program.rounds > 1:
            body += [f"if round_ < {self._program.rounds - 1}:"]
            body += _indented(["return run.again(round_ + 1, state)"])
        return [header, *_indented([*body, "return state"])]

    def _name(self, name):
        """Return the expression for a name with the counters of the loops around it."""
        counters = "".join(f"/{{i{depth}}}" for depth in range(self._loops))
        return f'f"{name}{counters}"' if counters else f'"{name}"'

    def _call(self, method, *arguments, owner="run"):
        callee = f"await {owner}.a{method}" if self._program.is_async else f"{owner}.{method}"
        return f"{callee}({', '.join(arguments)})"

    def _block(self, block):
        return [line for node in block for line in self._node(node)]

    def _node(self, node):
        return getattr(self, f"_{type(node).__name__.lower()}")(node)

    def _step(self, step, has_former_name=False):
        name, label = self._name(step.name), self._name(step.label)
        options = [f"max_attempts=3, backoff={WAIT_SECONDS}"] * (step.failure == "retried")
        options += [f"formerly={label}"] * has_former_name
        owner = f"run.options({', '.join(options)})" if options else "run"
        details = f'[{name}, "{step.failure}", {step.fee}]'  # raftq does not compare a list.
        call = self._call("step", name, step.function, label, "state", details, owner=owner)
        lines = [f"state = mix(state, int({call}))" if step.is_used else call]
        if step.failure == "caught":
            handler = _indented(self._block(step.handler))
            return ["try:", *_indented(lines), "except Declined:", *handler]
        return lines + [f'run.emit("after", [round_, {label}])'] * self._program.emits

    def _quote(self, quote):
        return [f'run.emit("quote", [round_, "{quote.name}", {quote.fee}])'] * self._program.emits

    def _sleep(self, sleep):
        return [self._call("sleep", self._name(sleep.name), str(WAIT_SECONDS))]

    def _wait(self, wait):
        name, has_timeout = self._name(wait.name), wait.signals[0].startswith(p.NEVER)
        arguments = [f'f"{signal}.{{round_}}"' for signal in wait.signals]
        arguments += [f"timeout={WAIT_SECONDS}"] * has_timeout
        if wait.style == "first":
            call = self._call("first", name, *arguments)
        else:
            call = self._call(
                "wait_signal", *arguments, *[f"step={name}"] * (wait.style == "explicit")
            )
        lines = [f"state = mix(state, log.received({name}, {call}, {wait.signals}))"]
        if has_timeout:
            return ["try:", *_indented(lines), "except WaitTimeout:", f"    log.saw({name}, None)"]
        return lines

    def _spawn(self, spawn):
        name, end, jobs = self._name(spawn.name), self._name(f"end of {spawn.name}"), spawn.name
        work = f'group({name}, "{spawn.members}", state)'
        lines = [f"{jobs} = {self._call('spawn', name, work)}", *self._block(spawn.body)]
        if spawn.ending == "join":
            lines += [f"state = mix(state, *{self._call('join', end, jobs)})"]
        elif spawn.ending == "first":
            winner = self._call("first", end, f'"{p.NEVER}"', f"{jobs}[0]")
            lines += [f"state = mix(state, {jobs}.index({winner}))"]
        return lines

    def _loop(self, loop):
        self._loops += 1
        body = self._block(loop.body)
        self._loops -= 1
        return [f"for i{self._loops} in range(2):", *_indented(body)]

    def _branches(self, left, right):
        return [
            *["async def left(state):", *_indented([*left, "return state"])],
            *["async def right(state):", *_indented([*right, "return state"])],
        ]

    def _gather(self, gather):
        branches = self._branches(self._block(gather.left), self._block(gather.right))
        return [*branches, "state = mix(*await gather(left(state), right(state)))"]

    def _race(self, race):
        winner = f"log.saw({self._name(race.name)}, await race(left(state), right(state)))"
        return [*self._branches(*map(self._node, race.rivals)), f"state = mix(state, {winner})"]

    def _flag(self, flag):
        is_patched = (
            self._has_patches or self._program.keeps_patch_calls
        ) and flag.name in self._edits
        call = f'{flag.name} = run.patched("{flag.name}")'
        return [f'log.passes("{flag.name}")', *[call] * is_patched]

    def _edit(self, edit):
        is_flag = edit.declaration == "patched flag"
        start = [] if is_flag else [f'log.passes("{edit.name}")']
        old = [*self._block(edit.prefix), f'log.passes("old {edit.name}")', *self._block(edit.old)]
        new = self._block(edit.prefix + edit.new)
        if edit.name not in self._edits:
            return start + old
        if edit.declaration == "formerly":
            return start + self._step(*edit.new, has_former_name=True)
        if edit.declaration in p.PATCHES and self._has_patches:
            condition = edit.name if is_flag else f'run.patched("{edit.name}")'
            return [*start, f"if {condition}:", *_indented(new), "else:", *_indented(old)]
        if edit.declaration in p.PATCHES and self._program.keeps_patch_calls and not is_flag:
            start += [f'run.patched("{edit.name}")']
        return start + new
