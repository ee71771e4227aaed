"""The steps that follow from the files of the planted bugs."""

import ast
import re
from dataclasses import dataclass
from pathlib import Path

from steps.sources import CHAOS, SERVER
from steps.step import Entry, Kind, Level, Step


@dataclass(frozen=True)
class Bug:
    name: str
    area: str
    finder: str
    guarantee: str


def read(file: Path) -> Bug:
    # Python 3.10 has no tomllib.
    lines = re.findall(r"^(area|finder|guarantee) = (.*)", file.read_text(), re.MULTILINE)
    fields = {name: ast.literal_eval(value) for name, value in lines}
    return Bug(file.stem, fields["area"], " ".join(fields["finder"]), fields.get("guarantee", ""))


BUGS = [read(file) for file in sorted(Path("chaos/mutants/bugs").glob("*.toml"))]


def without_bug(finder: str) -> Entry:
    name = "finders/" + "-".join(word for word in finder.split()[2:] if not word.startswith("--"))
    command, inputs, kind = finder, f"{CHAOS} pgraft-model", Kind.COMPUTING
    if "failover-sim" in finder:
        name = name.replace("/", "/failover-sim-")
    if "--postgres" in finder:
        command, inputs, kind = f"needs_root; needs_namespaces; {finder}", f"{inputs} {SERVER}", Kind.TIMED
    return Entry(name, command, inputs, "extension verifiers", Level.PROMISES, kind)


def with_bugs(area: str) -> Entry:
    names = " ".join(bug.name for bug in BUGS if bug.area == area)
    return Entry(f"planted-bugs/{area}", f"cargo run --quiet --package pgraft-mutants -- run {names}",
                 f"{SERVER} {CHAOS} pgraft-model pgraft-mutants pgraft-supervisor+",
                 "tools extension extension-18" if area == "failover" else "extension", kind=Kind.ALONE)


def steps() -> list[Step]:
    # Other steps run the scenarios of the failover, and the tests of cargo.
    finders = {bug.finder for bug in BUGS if not bug.finder.startswith(("test ", "chaos real --failover "))}
    return [
        Step("the commands that find the planted bugs, without the bugs", [without_bug(it) for it in sorted(finders)]),
        Step("the checkers find all planted bugs", [with_bugs(it) for it in sorted({bug.area for bug in BUGS})],
             is_for_release=True),
    ]
