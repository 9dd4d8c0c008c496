"""The patches that `@app.durable` declares, and the stage of each."""

import re
from collections.abc import Iterable, Mapping
from enum import IntEnum
from types import MappingProxyType
from typing import Final, TypeAlias, cast

from msgspec import msgpack

from raftq.app.errors import InvalidTask
from raftq.protocol.fields import TASK_NAME_PATTERN

NAME_CHARACTERS_MAX: Final = 100
NOTE_BYTES_MAX: Final = 3_000
"""What a record states about patches must fit into the note of the largest spawn."""


class PatchStage(IntEnum):
    """Records contain these numbers."""

    ACTIVE = 1
    """The code has both branches."""
    RETIRED = 2
    """The code has only the new branch."""
    DROPPED = 3
    """Code without the name is assumed to have the new branch too."""

    @property
    def keyword(self) -> str:
        return "patches" if self is PatchStage.ACTIVE else f"{self.name.lower()}_patches"


PatchStages: TypeAlias = Mapping[str, PatchStage]
NO_PATCHES: Final[PatchStages] = MappingProxyType({})


def checked_stages(active: object, retired: object, dropped: object) -> PatchStages:
    """Return the stage of each name in the three lists, or raise InvalidTask."""
    stages: dict[str, PatchStage] = {}
    for stage, names in zip(PatchStage, (active, retired, dropped), strict=True):
        if isinstance(names, str) or not isinstance(names, Iterable):
            raise InvalidTask(f"{stage.keyword} is {names!r}; it must be a list of names")
        for name in map(_checked_name, cast(Iterable[object], names)):
            if stages.setdefault(name, stage) is not stage:
                raise InvalidTask(
                    f"the patch {name!r} is in both {stages[name].keyword} and {stage.keyword}; "
                    "keep it in one of them"
                )
    bytes_max = NOTE_BYTES_MAX // 2  # A record has each name with its stage and with its answer.
    if len(msgpack.encode(stages)) > bytes_max:
        raise InvalidTask(
            f"the names of the task's patches exceed {bytes_max} bytes; first remove old ones by "
            "way of dropped_patches"
        )
    return stages


def _checked_name(name: object) -> str:
    is_valid = isinstance(name, str) and re.match(TASK_NAME_PATTERN, name)
    if not is_valid or len(str(name)) > NAME_CHARACTERS_MAX:
        raise InvalidTask(
            f"invalid patch name {name!r}: expected a string of 1 to {NAME_CHARACTERS_MAX} "
            "characters without control characters"
        )
    return str.__str__(cast(str, name))  # This returns the value of an enum's member.
