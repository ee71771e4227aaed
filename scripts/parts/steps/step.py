"""What scripts/test knows about a step."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    name: str
    about: str
    # For bash, with the functions in the file `functions`.
    command: str
    # What it depends on, separated by spaces. A word that begins with "pgraft" is a package with its dependencies, and
    # with its tests if "+" follows. Any other word is the beginning of paths.
    inputs: str = ""
    # The builds that run before it, separated by spaces.
    needs: str = ""
    # Whether scripts/test runs it without arguments.
    is_quick: bool = False
    # Whether only --all and its name run it, but not --changed.
    is_for_release: bool = False
    # Stages run one after the other. The lanes of a stage run at the same time, and the steps of a lane in their order.
    stage: int = 0
    lane: str = ""
