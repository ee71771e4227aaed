"""Runs the tests in named steps. Without arguments, it runs the quick steps, as CI does.

A step that has passed is not run again until one of its files changes, so an interrupted run continues.
The last line is PASSED, or names the steps that have failed.
"""

import argparse
import os
import signal
import subprocess
import sys
from pathlib import Path

from steps import sources
from steps.runner import FUNCTIONS, Runner
from steps.step import Step
from steps.table import BUILDS, all_steps


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/test", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run these steps")
    parser.add_argument("--changed", nargs="?", const="HEAD", metavar="COMMIT",
                        help="run the steps that the changes since COMMIT can affect; default: those not committed")
    parser.add_argument("--all", action="store_true", help="run all steps; needs root on Debian 12, and micromamba")
    parser.add_argument("--list", action="store_true", help="show all steps, or the selected ones, and run none")
    parser.add_argument("--again", action="store_true", help="also run the selected steps that have passed")
    return parser.parse_args()


def select(given: argparse.Namespace, packages: dict[str, sources.Package]) -> list[Step]:
    steps = all_steps(packages)
    for name in set(given.names) - {step.name for step in steps}:
        sys.exit(f"there is no step {name!r}; scripts/test --list shows the steps")
    if given.all or not (given.names or given.changed):
        return [step for step in steps if step.is_quick or given.all or given.list]
    changed = sources.changed_since(given.changed) if given.changed else []
    affected = [step for step in steps if not step.is_for_release and sources.inputs(step, packages, changed)]
    return [step for step in steps if step.name in given.names or step in affected]


def main() -> None:
    given, packages = arguments(), sources.read_packages()
    steps = select(given, packages)
    if not given.list:
        needs_all = any("tools" in step.needs.split() for step in steps)
        subprocess.run(["scripts/setup", "--all" if needs_all else "--test"], check=True)
    # The programs are built from the sources of this moment, so a later edit must not count as tested.
    files, shared = sources.all_files(), [str(FUNCTIONS), "target/pgrx/major"]
    known = {it: sources.fingerprint(f"{os.getuid()} {it.command}", sources.inputs(it, packages, files) + shared)
             for it in steps}
    runner = Runner(Path("target/steps"), lambda step: known.get(step, ""))
    passed = [step for step in steps if runner.has_passed(step) and not given.again]
    if given.list:
        for step in steps:
            level = "quick" if step.is_quick else "release" if step.is_for_release else "slow"
            print(f"{step.name:20} {level:8} {'passed' if step in passed else '':7} {step.about}")
        return
    if passed:
        runner.say(f"passed before, with the same files: {' '.join(step.name for step in passed)}")
    steps = [step for step in steps if step not in passed]
    for build in BUILDS:
        if not runner.failed and any(build.name in step.needs.split() for step in steps):
            runner.run([build])
    if not runner.failed:
        runner.run(steps)
    runner.say(f"{runner.cpu:.0f} s of CPU time in all")
    print(f"FAILED: {' '.join(runner.failed)}" if runner.failed else "PASSED")
    sys.exit(1 if runner.failed else 0)


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit("FAILED: interrupted; the same command continues"))
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"FAILED: {' '.join(error.cmd)}")
