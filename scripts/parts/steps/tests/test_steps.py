"""Tests the table: what a change selects, and that each level has the tests that it promises."""

import re
import unittest
from pathlib import Path

from steps import cargo_tests, planted, scenarios, sources
from steps.builds import BUILDS, builds_for
from steps.step import Level
from steps.table import all_steps

PACKAGES = sources.read_packages()
ENTRIES = [entry for step in all_steps(PACKAGES) for entry in step.entries]
PROMISES = [it for it in ENTRIES if it.level <= Level.PROMISES]
GUARANTEES = Path("docs/GUARANTEES.md").read_text()


def affected(file):
    return {it.step for it in ENTRIES if sources.inputs(it.inputs, PACKAGES, [file])} - {"tidy", "lint"}


def rows(text):
    """The guarantees without their links, each with its tests."""
    tables = re.findall(r"\| guarantee \| test \|\n.*\n((?:\|.*\n)+)", text)
    return re.findall(r"\| (.*) \| (.*) \|", re.sub(r"\[(.*?)\]\(.*?\)", r"\1", "".join(tables)))


def patterns(kind, words):
    """What the commands of the entries must contain, for a test as docs/GUARANTEES.md names it."""
    first, _, rest = words.partition(" ")
    if first == "--failover":
        names = scenarios.select(rest.split()[0] if rest else "1-99")
        return [rf"failover (\$major|15|{scenarios.DEFAULT}) {name}( |$)" for name in names]
    if kind == "package":
        return [f"^tests pgraft-{first} {it.option} " for it in PACKAGES[f"pgraft-{first}"].programs]
    return {
        "processes": ["^tests pgraft-node --test=processes --skip"],
        "servers": [f"^tests pgraft-cluster-tests --test={words} "],
        "scenario": [f"sweep {name} --seeds 3" for name in words.split()],
        "faults": [f"real {words}"],
        "": [words.replace("scripts/", "chaos/deployments/")],
    }[kind]


def lacking(entries, wanted):
    return [it for it in wanted if not any(re.search(it, entry.command) for entry in entries)]


def untested_guarantees(entries):
    def is_tested(cell):
        tests = [patterns(*it) for it in re.findall(r"(\w*) ?`(.*?)`", cell)]
        return tests and all(it and not lacking(entries, it) for it in tests)
    return [text for text, cell in rows(GUARANTEES) if not is_tested(cell)]


def unfound_bugs(entries):
    def wanted(finder):
        if finder.startswith("test "):
            return ["^tests {1} --test={2} ".format(*finder.split())]
        is_scenario = " --failover " in finder
        return patterns("faults", finder.removeprefix("chaos real ")) if is_scenario else [f"{finder}$"]
    return [bug.name for bug in planted.BUGS if not wanted(bug.finder) or lacking(entries, wanted(bug.finder))]


class Steps(unittest.TestCase):
    def test_a_change_selects_what_depends_on_it(self):
        for file, selected, left_out in [
            ("node/failover/run/src/gate.rs", {"failover", "debian", "libraries"}, {"models", "seeds"}),
            ("node/failover/supervisor/src/wal.rs", {"failover", "models"}, {"website"}),
            ("statemachines/kv/src/lib.rs", {"modules", "libraries"}, {"website"}),
            ("node/tests/etcd/keys.rs", {"nodes"}, {"sql", "failover"}),
            ("docs/DEBIAN.md", {"debian", "website"}, {"failover", "patroni"}),
            ("docs/TUTORIAL.md", {"sql"}, {"nodes", "libraries"}),
            ("docs/monitoring/alerts.yaml", {"libraries", "failover-tools"}, {"sql"}),
            ("chaos/deployments/debian/steps", {"debian"}, {"simulation"}),
            ("pgrx-ext/Cargo.toml", {"sql-versions", "packages", "libraries"}, {"models"}),
            ("scripts/parts/majors", {"sql-versions", "packages", "libraries"}, {"models"}),
            ("Cargo.lock", {"sql", "models", "docker"}, set()),
        ]:
            self.assertEqual(affected(file) & (selected | left_out), selected, file)
        self.assertEqual(affected("docs/SITES.md"), {"website"})

    def test_the_table_names_only_what_exists(self):
        files, names = sources.all_files(), {it.name for it in ENTRIES}
        self.assertEqual(len(names), len(ENTRIES))
        self.assertLessEqual({*cargo_tests.SAMPLE, *cargo_tests.COSTLY, *cargo_tests.PROMISED, *cargo_tests.PARTS}, names)
        self.assertLessEqual({word for it in ENTRIES for word in it.needs.split() if ":" not in word}, {"tools", *BUILDS})
        for word in {word for it in ENTRIES for word in it.inputs.split()} - {"./"}:
            self.assertTrue(word.rstrip("+") in PACKAGES or any(it.startswith(word) for it in files), word)

    def test_an_entry_builds_only_its_own_tests(self):
        builds = builds_for([it for it in ENTRIES if it.name == "sql/pages"])
        self.assertEqual(builds[-1].command, "cargo test --no-run --package=pgraft-cluster-tests --test=pages")

    def test_each_deployment_has_a_step(self):
        self.assertEqual(lacking(ENTRIES, [f"{it} " for it in Path("chaos/deployments").glob("test-*")]), [])

    def test_the_promises_run_each_scenario_once(self):
        self.assertEqual(len(scenarios.NUMBERS), len(re.findall(r"scenario\(\s*\d+,\s*\"", scenarios.SOURCE)))
        # The step `upgrade` runs the scenarios that need the last release.
        for name in set(scenarios.NUMBERS) - {"upgrade", "way-back", "way-back-alone", "way-back-power"}:
            [pattern] = patterns("faults", f"--failover {name}")
            self.assertEqual(sum(bool(re.search(pattern, it.command)) for it in PROMISES), 1, name)

    def test_the_promises_test_each_guarantee_and_would_find_each_planted_bug(self):
        self.assertEqual(untested_guarantees(PROMISES), [])
        self.assertEqual(unfound_bugs(PROMISES), [])

    def test_canary_a_missing_test_is_noticed(self):
        fewer = [it for it in PROMISES if it.name not in ("failover-eras/delayed", "sql/table")]
        self.assertEqual(len(untested_guarantees(fewer)), 3)
        self.assertEqual(unfound_bugs(fewer), ["delay-ignored"])

    def test_each_guarantee_of_the_failover_has_a_planted_bug(self):
        texts = [text for text, _ in rows(GUARANTEES.split("\n### Failover\n")[1].split("\n#")[0])]
        named = {bug.guarantee for bug in planted.BUGS} - {""}
        self.assertEqual([text for text in texts if not text.startswith(tuple(named))], [])
        self.assertEqual([it for it in named if sum(text.startswith(it) for text in texts) != 1], [])
