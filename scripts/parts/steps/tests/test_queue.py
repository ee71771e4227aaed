"""Tests the order of the queue, and that only a passed entry with the same files is left out."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path

from steps import costs, sources, stalls
from steps.costs import Cost
from steps.report import Report
from steps.runner import Runner
from steps.schedule import Schedule
from steps.step import Entry, Kind

LATE = f"waited in vain {stalls.NOTE} 50 s)"


def started(*rows):
    """The entries that start at once on two cores. A row has name, kind, seconds and CPU seconds."""
    schedule = Schedule(2, {name: Cost(seconds, cpu) for name, _, seconds, cpu in rows})
    waiting, running = [Entry(name, "", kind=kind) for name, kind, *_ in rows], []
    while entry := schedule.next(waiting, running):
        waiting.remove(entry)
        running.append(entry)
    return "".join(it.name for it in running)


class Order(unittest.TestCase):
    def test_the_longest_entries_that_fit_start_first(self):
        self.assertEqual(started(("a", Kind.TIMED, 10, 5), ("b", Kind.TIMED, 20, 20), ("c", Kind.TIMED, 30, 30)), "ca")
        self.assertEqual(started(("a", Kind.TIMED, 10, 5), ("b", Kind.TIMED, 20, 80)), "b")

    def test_fewer_clusters_fit_on_a_slower_computer(self):
        schedule, entry = Schedule(2, {"a": Cost(100, 50)}), Entry("a", "")
        self.assertTrue(schedule.fits(entry, [entry, entry]))
        schedule.learn(entry, Cost(100, 100))
        self.assertFalse(schedule.fits(entry, [entry]))

    def test_computing_fills_the_idle_processors(self):
        computing = [(name, Kind.COMPUTING, 99, 99) for name in "xyz"]
        self.assertEqual(started(*computing), "xy")
        self.assertEqual(started(*computing, ("a", Kind.TIMED, 10, 15)), "ax")

    def test_no_compiler_runs_beside_a_cluster_and_no_deployment_beside_another(self):
        self.assertEqual(started(("a", Kind.ALONE, 99, 1), *((name, Kind.DEPLOYMENT, 9, 1) for name in "bc")), "b")
        self.assertFalse(Schedule(64, {}).fits(Entry("a", ""), [Entry("b", "", kind=Kind.ALONE)]))


class Results(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder, self.input = Path(folder.name), Path(folder.name, "input")
        self.input.write_text("old")

    def run_step(self, allows_skips=False, **commands):
        self.entries = [Entry(f"step/{name}", command) for name, command in commands.items()]
        report = Report(self.entries)
        self.runner = Runner(self.folder, lambda _: sources.fingerprint([str(self.input)]), report)
        with contextlib.redirect_stdout(io.StringIO()) as output:
            self.runner.run(self.entries)
            return report.conclude(allows_skips), output.getvalue().splitlines()

    def remembered(self):
        return [it.name for it in self.entries if self.runner.has_passed(it)]

    def test_a_pass_prints_one_line_and_is_measured(self):
        is_good, lines = self.run_step(one="seq 1000", two="echo set-up 1 s, faults 2 s, checks 3 s")
        self.assertEqual((is_good, len(lines), lines[-1]), (True, 3, "PASSED"))
        self.assertIn("faults 2 s", costs.read(self.folder / "costs.tsv")["step/two"].phases)

    def test_canary_a_failure_and_a_changed_file_are_not_taken_for_passed(self):
        is_good, lines = self.run_step(bad="echo SKIPPED: a part; false | true; true", good="true")
        self.assertEqual((is_good, lines[-1], self.remembered()), (False, "FAILED: step/bad", ["step/good"]))
        self.assertIn("    SKIPPED: a part", lines)
        self.input.write_text("new")
        self.assertEqual(self.remembered(), [])

    def test_canary_a_skip_is_no_pass(self):
        for allows_skips in (False, True):
            is_good, lines = self.run_step(allows_skips, kills="id() { echo 1000; }; failover 17 kills", good="true")
            self.assertEqual((is_good, self.remembered()), (allows_skips, ["step/good"]))
            self.assertFalse(self.runner.report.conclude(allows_skips=False, allows_stalls=True))
            self.assertRegex("\n".join(lines), "need root\n.*scripts/test step/kills\n1 passed, 0 failed, 1 skipped.*\nINCOMPLETE")

    def fail_with(self, *panics):
        """A command that prints what `cargo test` does for tests with these panics, and counts its runs."""
        tests = "".join(f"---- t stdout ----\n\nthread 't' panicked at t.rs:1:1:\n{it}\n\n" for it in panics)
        Path(self.folder, "output").write_text(f"{tests}test result: FAILED. 1 passed; {len(panics)} failed; 0 ignored\n")
        return f"echo run >> {self.folder}/runs; cat {self.folder}/output; false"

    def test_a_limit_that_is_missed_in_a_stall_is_repeated_and_then_skipped(self):
        is_good, lines = self.run_step(late=self.fail_with(LATE, LATE))
        self.assertEqual((is_good, self.remembered(), Path(self.folder, "runs").read_text()), (False, [], "run\nrun\n"))
        self.assertRegex("\n".join(lines), "less busy, run: scripts/test step/late\n0 passed, 0 failed, 1 skipped")
        self.assertTrue(self.runner.report.conclude(allows_skips=False, allows_stalls=True))
        self.assertIn(f'"{stalls.NOTE}"', Path("chaos/servers/src/stalls.rs").read_text())

    def test_canary_a_stall_excuses_neither_a_hang_nor_a_wrong_answer(self):
        for panics in [("waited in vain",), (LATE, "wrong answer"), (f"{LATE}\nthread 'u' panicked at u.rs:\nwrong",)]:
            self.assertEqual(self.run_step(True, bad=self.fail_with(*panics))[1][-1], "FAILED: step/bad")
        self.assertEqual(Path(self.folder, "runs").read_text(), "run\n" * 3)

    def test_canary_an_interrupted_run_does_not_pass(self):
        self.assertFalse(Report([Entry("step", "true")]).conclude(allows_skips=True))
