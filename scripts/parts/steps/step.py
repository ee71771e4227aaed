"""What scripts/test knows about a step, and about the entries of the queue that the step consists of."""

from dataclasses import dataclass
from enum import Enum, IntEnum, auto


class Level(IntEnum):
    """Each level includes the lower ones."""

    SAMPLE = auto()
    CI = auto()
    PROMISES = auto()
    ALL = auto()


class Kind(Enum):
    # It has processes with time limits, so it must not wait long for a processor.
    TIMED = auto()
    # The same, and it uses fixed names or addresses, so only one entry of this kind runs at a time.
    DEPLOYMENT = auto()
    # It only computes, so it runs with a low priority.
    COMPUTING = auto()
    # It compiles, or replaces the installed programs. Nothing else runs meanwhile.
    ALONE = auto()


@dataclass(frozen=True)
class Entry:
    # That of its step, followed by "/" and a word if the step has several entries.
    name: str
    # For bash, with the functions in the file `functions`.
    command: str
    # What it depends on, separated by spaces. A word that begins with "pgraft" is a package with its dependencies, and
    # with its tests and their pages if "+" follows. Any other word is the beginning of paths.
    inputs: str = ""
    # The builds that run before it, separated by spaces. PACKAGE:OPTION is a program of `cargo test`.
    needs: str = ""
    level: Level = Level.ALL
    kind: Kind = Kind.TIMED

    @property
    def step(self) -> str:
        return self.name.partition("/")[0]


@dataclass(frozen=True)
class Step:
    about: str
    entries: list[Entry]
    # Whether --changed leaves it out.
    is_for_release: bool = False

    @property
    def name(self) -> str:
        return self.entries[0].step
