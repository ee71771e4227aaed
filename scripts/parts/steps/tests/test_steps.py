"""Tests the selection of steps, and that only a passed step with the same files is left out."""

import re
import tempfile
import unittest
from pathlib import Path

from steps import sources
from steps.runner import Runner
from steps.step import Step
from steps.table import BUILDS, all_steps

PACKAGES = sources.read_packages()
STEPS = all_steps(PACKAGES)


def affected(file):
    return {step.name for step in STEPS if sources.inputs(step, PACKAGES, [file])} - {"tidy", "lint"}


class Steps(unittest.TestCase):
    def test_a_change_selects_what_depends_on_it(self):
        for file, selected, left_out in [
            ("node/failover/run/src/gate.rs", {"failover", "debian", "libraries"}, {"models", "seeds"}),
            ("node/failover/supervisor/src/wal.rs", {"failover", "models"}, {"website"}),
            ("statemachines/kv/src/lib.rs", {"modules", "libraries"}, {"website"}),
            ("node/tests/etcd/keys.rs", {"nodes"}, {"sql", "failover"}),
            ("docs/DEBIAN.md", {"debian", "website"}, {"failover", "patroni"}),
            ("chaos/deployments/debian/steps", {"debian"}, {"simulation"}),
            ("Cargo.lock", {"sql", "models", "docker"}, set()),
        ]:
            self.assertEqual(affected(file) & (selected | left_out), selected, file)

    def test_the_table_names_only_what_exists(self):
        files = sources.all_files()
        self.assertEqual(len({step.name for step in STEPS + BUILDS}), len(STEPS + BUILDS))
        for step in STEPS:
            self.assertLessEqual(set(step.needs.split()), {"tools", *(build.name for build in BUILDS)})
        for word in {word for step in STEPS for word in step.inputs.split()} - {"./"}:
            self.assertTrue(word.rstrip("+") in PACKAGES or any(it.startswith(word) for it in files), word)

    def test_each_deployment_and_each_scenario_without_a_number_has_a_step(self):
        commands = " ".join(step.command for step in STEPS)
        for script in Path("chaos/deployments").glob("test-*"):
            self.assertIn(str(script), commands)
        source = Path("chaos/failover/src/scenarios.rs").read_text()
        quick = re.search(r'QUICK: &str =\s*"(.*?)"', source, re.DOTALL)[1]
        for name in re.findall(r'scenario\(0, "(.*?)"', source):
            self.assertIn(name, commands + quick)

    def test_canary_a_failure_and_a_changed_file_are_not_taken_for_passed(self):
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "input")
            file.write_text("old")
            runner = Runner(Path(folder), lambda _: sources.fingerprint("", [str(file)]))
            late = Step("late", "", f"test -e {folder}/made", stage=1, lane="other")
            steps = [late, Step("bad", "", "false | true; true"), Step("good", "", f"touch {folder}/made")]
            runner.run(steps)
            self.assertEqual(runner.failed, ["bad"])
            self.assertEqual([runner.has_passed(step) for step in steps], [True, False, True])
            file.write_text("new")
            self.assertFalse(runner.has_passed(late))
