"""The table of the measured times of all entries."""

from dataclasses import dataclass
from pathlib import Path

COMMITTED = Path(__file__).with_name("costs.tsv")
HEADER = "entry\tseconds\tCPU seconds\tphases of a scenario\n"


@dataclass(frozen=True)
class Cost:
    """The defaults are for an entry that has not been measured."""

    seconds: float = 60
    cpu: float = 30
    phases: str = "-"


def read(file: Path) -> dict[str, Cost]:
    rows = [line.split("\t") for line in file.read_text().splitlines()[1:]]
    return {name: Cost(float(seconds), float(cpu), phases) for name, seconds, cpu, phases in rows}


def record(file: Path, name: str, cost: Cost) -> None:
    """Replaces one row in a copy of the committed table."""
    table = read(file if file.exists() else COMMITTED) | {name: cost}
    rows = (f"{entry}\t{max(it.seconds, 1):.0f}\t{it.cpu:.0f}\t{it.phases}\n" for entry, it in sorted(table.items()))
    fresh = file.with_suffix(".new")
    fresh.write_text(HEADER + "".join(rows))
    fresh.replace(file)
