"""The steps with real servers under `pgraft run`, with an entry for each scenario and each part of a sweep."""

import re
import shlex
from pathlib import Path

from steps import majors
from steps.sources import FAILOVER, git
from steps.step import Entry, Level, Step

SOURCE = Path("chaos/failover/src/scenarios.rs").read_text()
NUMBERS = {name: int(number) for number, name in re.findall(r'scenario\((\d+), "(.*?)"', SOURCE)}
QUICK: list[str] = re.findall(r'QUICK: &str =\s*"(.*?)"', SOURCE)[0].split(",")
# The other quick scenarios find no planted bug of their own, so they are left to --promises.
LEVELS = {"kills": Level.SAMPLE, "cut-off": Level.SAMPLE, "canary": Level.SAMPLE, "prepared": Level.CI, "canary-sync": Level.CI}
# They run the code that depends on the version: WAL records, rewinds, prepared transactions, slots, settings and reads.
OF_VERSIONS = ["kills", "cut-record", "rewind-primary", "prepared", "subscriber", "physical-slots", "shared-settings",
               "fresh-messages"]
DEFAULT, OLDEST = str(majors.DEFAULT), str(majors.OLDEST)
TO_NEWEST = f'--upgrade-to "$(dirname "$(pg_config_of {majors.NEWEST})")"'
SLICE, SLICES = "failover-slice", 12
# Each slice includes the points at which a sweep has found a fault, by words in their names.
FAULTY_POINTS = ["the search for files in the archive: ask postgres", "in preload.rs",
                 "the admission to the cluster: read in directory.rs", "the replay of the WAL: read in timelines.rs",
                 "the check of the server: read in layout.rs", "a request: read in timelines.rs",
                 "the copying of physical slots: send SELECT coalesce"]
# No slice of era-steps may be empty.
ERA_POINT = "the work on the stopped database: run pg_upgrade"
FAULTY_FILES = ["SEGMENT is missing", "HISTORY is cut short", "state-0.db is flipped", "PG_VERSION is missing"]


def slice_of_commit() -> str:
    return f"{int(git('rev-parse', 'HEAD')[0], 16) % SLICES + 1}/{SLICES}"


def select(words: str) -> list[str]:
    """The scenarios for names, numbers and ranges of numbers, as `pgraft-chaos real --failover` reads them."""
    def matches(name: str, word: str) -> bool:
        first, _, last = word.partition("-")
        return int(first) <= NUMBERS[name] <= int(last or first) if first.isdigit() else name == word
    return [name for name in NUMBERS if any(matches(name, word) for word in words.split(","))]


def entry(name: str, words: str, level: Level, major: str = "$major", more: str = "") -> Entry:
    needs = ["extension", "scenarios", *(["tools"] if more or major != "$major" else [])]
    needs += [f"extension-{major}"] if major not in ("$major", DEFAULT) else []
    if words.startswith(("major-", "era-steps")):
        words, needs = f"{words} {TO_NEWEST}", [*needs, f"extension-{majors.NEWEST}"]
    return Entry(name, f"failover {major} {words}", f"{FAILOVER} {more}", " ".join(needs), level)


def once(step: str, about: str, words: str, major: str = "$major", more: str = "") -> Step:
    """`more` has the pages whose examples the scenarios run with other people's programs."""
    return Step(about, [entry(f"{step}/{name}", name, Level.ALL if name in QUICK else Level.PROMISES, major, more)
                        for name in select(words)])


def again(major: int) -> Step:
    """The oldest and the newest version repeat many scenarios, and the others a few."""
    many = "1-3,10-15,23,27,29-33,restarts,37"
    words = {15: "14,22,27,31", majors.OLDEST: many, majors.NEWEST: f"{many},pgbackrest"}.get(major, "14,27,31")
    promised = OF_VERSIONS if major in (majors.OLDEST, majors.NEWEST) else []
    names = [name for name in select(words) if name not in ("logical-slots", "idle-reader") or major >= 17]
    entries = [entry(f"failover-{major}/{name}", name, Level.PROMISES if name in promised else Level.ALL, str(major))
               for name in names]
    return Step(f"scenarios with PostgreSQL {major}", entries, is_for_release=True)


def sweep(step: str, about: str, words: str, parts: int, major: str = "$major") -> Step:
    entries = [entry(f"{step}/{it}", f"{words} --points {it}/{parts}", Level.ALL, major) for it in range(1, parts + 1)]
    return Step(about, entries, is_for_release=True)


def steps() -> list[Step]:
    def points(*more: str) -> str:
        return shlex.join(f"--points={it}" for it in (slice_of_commit(), *more))

    return [
        Step("a selection of the failover's scenarios",
             [entry(f"failover/{it}", f"{it} --quick", LEVELS.get(it, Level.PROMISES)) for it in QUICK]),
        once("failover-takeover", "kills, cuts, restores and promotions", "1-12"),
        once("failover-changes", "rewinds, switchovers, members and resources", "13-21"),
        once("failover-tools", "backups, subscribers, proxies and alerts", "22-24,alerts",
             more="docs/BACKUPS.md docs/OPERATIONS.md docs/monitoring/"),
        once("failover-accidents", "power cuts, mistakes of operators, and the soak",
             "25-28,accidents,founded-again,commands,soak", more="docs/CONTAINERS.md"),
        once("failover-servers", "stuck processes, disks, settings and slots", "29-32"),
        once("failover-operation", "shared settings, restarts, pools and Patroni's paths", "33-36",
             more="docs/CLUSTER.md scripts/package-files/"),
        once("failover-reads", "fresh reads", "37-38", more="docs/FRESH_READS.md"),
        once("failover-eras", "restores and major upgrades", "39-49", DEFAULT, "docs/CLUSTER.md scripts/package-files/"),
        Step(f"pgBackRest's restores, and an upgrade from PostgreSQL {OLDEST}",
             [entry(f"failover-eras-{OLDEST}/{it}", it, Level.ALL, OLDEST)
              for it in ("restore-pgbackrest", "major-upgrade")]),
        once("failover-sites", "a far site, moves and take-overs", "50-59"),
        once("failover-damage", "damaged WAL, failing disks and failed copies", "60-99"),
        once("failover-minor", "a failover between a minor upgrade and its restart", "replaced-programs", "15"),
        Step("the part of the next three steps that the commit selects", [
            entry(f"{SLICE}/steps", f"all-steps --quick {points(*FAULTY_POINTS)}", Level.PROMISES),
            entry(f"{SLICE}/era-steps", f"era-steps {points(ERA_POINT)}", Level.PROMISES, DEFAULT),
            entry(f"{SLICE}/damaged-files", f"damaged-files {points(*FAULTY_FILES)}", Level.PROMISES),
        ], is_for_release=True),
        sweep("failover-steps", "each step of pgraft run fails, hangs and kills it", "all-steps --quick", SLICES),
        sweep("failover-era-steps", "failures and power cuts in restores and upgrades", "era-steps", 4, DEFAULT),
        sweep("failover-files", "each file that pgraft reads is damaged", "damaged-files", SLICES),
        *map(again, majors.OTHERS),
    ]
