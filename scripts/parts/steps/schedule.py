"""Decides which entry of the queue starts next."""

from dataclasses import dataclass

from steps.costs import Cost
from steps.step import Entry, Kind

# The part of the processors that entries with time limits may use on average. The rest is for their peaks.
TIMED_LOAD_MAX = 0.8
# A cluster that mostly waits still needs the disk, and a processor for its starts.
LOAD_MIN = 0.5


@dataclass
class Schedule:
    cores: int
    costs: dict[str, Cost]
    # The CPU time of the finished entries on this computer, and in the table. The first values damp their ratio.
    used_cpu: float = 20
    expected_cpu: float = 20

    def learn(self, entry: Entry, cost: Cost) -> None:
        """On a slower computer, fewer entries fit. The time of a build says nothing, because cargo caches it."""
        if entry.kind is not Kind.ALONE and entry.name in self.costs:
            self.used_cpu += cost.cpu
            self.expected_cpu += self.cost(entry).cpu

    def cost(self, entry: Entry) -> Cost:
        return self.costs.get(entry.name, Cost())

    def load(self, entry: Entry) -> float:
        """The number of processors that it keeps busy."""
        cost, slowness = self.cost(entry), max(self.used_cpu / self.expected_cpu, 1)
        return 1 if entry.kind is Kind.COMPUTING else max(slowness * cost.cpu / cost.seconds, LOAD_MIN)

    def fits(self, entry: Entry, running: list[Entry]) -> bool:
        kinds = [it.kind for it in [entry, *running]]
        if Kind.ALONE in kinds or kinds.count(Kind.DEPLOYMENT) > 1:
            return not running
        if entry.kind is Kind.COMPUTING:
            return sum(map(self.load, running)) < self.cores
        timed = [it for it in running if it.kind is not Kind.COMPUTING]
        return not timed or sum(map(self.load, [entry, *timed])) <= self.cores * TIMED_LOAD_MAX

    def next(self, waiting: list[Entry], running: list[Entry]) -> Entry | None:
        """The longest one that fits. Computing fills the gaps, and entries that run alone come last."""
        def order(it: Entry) -> tuple[bool, bool, float]:
            return it.kind is Kind.ALONE, it.kind is Kind.COMPUTING, -self.cost(it).seconds
        return min((it for it in waiting if self.fits(it, running)), key=order, default=None)
