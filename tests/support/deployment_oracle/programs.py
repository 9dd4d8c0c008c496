"""Programs with their edits, and the releases and deployments that are made of them.

A program threads one number, its *state*, through its nodes. Each step receives it, so the argument
of an effect reveals the path that led there. A *block* is a tuple of nodes.
"""

from typing import ClassVar, Literal

from msgspec import Struct, structs

NEVER = "never"
"""A signal whose name starts with this is never sent, so its wait times out."""
SHARED = "go"
"""Several waits use this signal, so their generated names are numbered."""
ADDED = "withdrawn"
"""Starts the name of a signal that an edit adds to a wait."""
PATCHES = ("patched", "patched flag", "patched prefix")
OLD_FEE, NEW_FEE = 300, 100
"""An edit of the kind "value" changes only this number, which no replay compares."""
EXCEPTION_EDITS = ("rename an exception", "move an exception")
CHILD_EDITS = ("child's field", "child's queue", "child's module", "child's module and field")


def renamed(label):
    return f"new {label}"


class Node(Struct, frozen=True, repr_omit_defaults=True):
    blocks: ClassVar = ()
    """The names of the fields that are blocks."""


class Step(Node):
    blocks: ClassVar = ("handler",)
    label: str
    """Identifies the effect, whatever the step is called."""
    function: Literal["charge", "ship", "as_text", "as_receipt", "as_longer_receipt"] = "charge"
    failure: Literal["none", "escapes", "retried", "caught"] = "none"
    """A caught failure is permanent and leads to `handler`. The others happen on the first call."""
    handler: tuple = ()
    is_used: bool = False
    """Whether the value changes the state."""
    is_renamed: bool = False
    fee: int = 0
    """An argument that raftq does not check."""

    @property
    def name(self):
        return renamed(self.label) if self.is_renamed else self.label


class Quote(Node):
    """Emits a fee, if the program emits at all."""

    name: str
    fee: int


class Sleep(Node):
    name: str


class Wait(Node):
    """Waits for signals. The values of each signal count from 0."""

    name: str
    signals: tuple[str, ...] = (SHARED,)
    style: Literal["generated", "explicit", "first"] = "generated"


class Spawn(Node):
    """Starts a group, runs `body`, and waits for all members, for the first one or for none."""

    blocks: ClassVar = ("body",)
    name: str
    members: str = "ab"
    ending: Literal["join", "first", "none"] = "join"
    body: tuple = ()


class Loop(Node):
    """Runs its body twice."""

    blocks: ClassVar = ("body",)
    body: tuple


class Gather(Node):
    blocks: ClassVar = ("left", "right")
    left: tuple
    right: tuple


class Race(Node):
    """Runs two single operations, and cancels the slower one."""

    name: str
    rivals: tuple


class Flag(Node):
    """The place at which a "patched flag" edit calls `patched`."""

    name: str


class Edit(Node):
    """Runs `prefix`, which a patch repeats in both of its branches, and then `old` or `new`.

    The declaration "compatible" is for the kinds of edit that need none.
    """

    blocks: ClassVar = ("prefix",)
    name: str
    kind: str
    declaration: str
    old: tuple = ()
    new: tuple = ()
    prefix: tuple = ()


class Program(Node):
    blocks: ClassVar = ("body",)
    body: tuple
    is_async: bool = False
    rounds: int = 1
    emits: bool = False
    has_codecs: bool = False
    has_early_signals: bool = False
    keeps_patch_calls: bool = False
    """Whether the release that deletes an `if` still calls `patched`, and ignores the answer."""
    seed: int = 0
    declares_patches: bool = False

    @property
    def edits(self):
        return sorted((x for x in walk(self) if isinstance(x, Edit)), key=lambda edit: edit.name)


OLD, PARTIAL, NEW, CLEANED = range(4)
"""The releases have no edit, the first edit, all edits, and all edits without their `if`."""
DROPPED, REMOVED = range(4, 6)
"""These releases have the code of CLEANED, and the later stages of its declared patches."""
_KEYWORDS = {CLEANED: "retired_patches", DROPPED: "dropped_patches"}


def edits_in(program, release):
    return program.edits[:release]


def declared_patches(program, release):
    """Return a keyword of `app.durable`, and its names."""
    edits = edits_in(program, release) if program.declares_patches and release != REMOVED else ()
    names = tuple(edit.name for edit in edits if edit.declaration in PATCHES)
    return _KEYWORDS.get(release, "patches"), names


def is_patched_in_branch(program, edit):
    """A wait after such a patch has no record if another branch wakes the task."""
    is_inside = any(edit in walk(node) for node in walk(program) if isinstance(node, Gather))
    return is_inside and edit.declaration in ("patched", "patched prefix")


def version_of(program, release):
    return 1 + sum(edit.declaration == "version" for edit in edits_in(program, release))


class Deployment(Struct, frozen=True, repr_omit_defaults=True):
    program: Program
    releases: tuple[int, ...]
    """The release that gets each run of the task. The last one gets all further runs."""
    kind: str = "at once"
    fault_spacing: int = 0
    """One in this many points has a fault. With 0, none has."""
    wakes_first: bool = False
    """Whether the task's wait ends before a release is deployed, instead of afterwards."""


def walk(node):
    yield node
    for field in node.blocks:
        for inner in getattr(node, field):
            yield from walk(inner)


def blocks_in(node, outer=()):
    """Yield each block, the nodes around it, and a function that returns `node` with another."""
    for field in node.blocks:
        block = getattr(node, field)

        def put(new, field=field):
            return structs.replace(node, **{field: new})

        yield block, (*outer, node), put
        for at, inner in enumerate(block):
            for found, around, put_inner in blocks_in(inner, (*outer, node)):

                def put_deep(new, put=put, put_inner=put_inner, block=block, at=at):
                    return put((*block[:at], put_inner(new), *block[at + 1 :]))

                yield found, around, put_deep
