"""Runs the tests in named steps. Without arguments, it runs a sample of every kind of test.

A step consists of entries, such as single scenarios. An entry that has passed is not run again until one of its files
changes, so an interrupted run continues. The last line is PASSED if no entry has failed and none was skipped.
The output of each entry is in target/steps.
"""

import argparse
import contextlib
import functools
import os
import signal
import subprocess
import sys
from pathlib import Path

from steps import scenarios, sources
from steps.builds import builds_for
from steps.costs import Cost
from steps.report import Report, Result
from steps.runner import FUNCTIONS, Runner
from steps.step import Entry, Level, Step
from steps.table import all_steps


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/test", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run these steps, or single entries as STEP/ENTRY")
    for level, about in [
        (Level.CI, "run most quick tests, and the lints"),
        (Level.PROMISES, "also run a test of each guarantee, and each scenario; needs root on Debian 12, and micromamba"),
        (Level.ALL, "run everything; needs the same"),
    ]:
        parser.add_argument(f"--{level.name.lower()}", dest="levels", action="append_const", const=level, help=about)
    parser.add_argument("--changed", nargs="?", const="HEAD", metavar="COMMIT",
                        help="run the steps that the changes since COMMIT can affect; default: those not committed")
    parser.add_argument("--list", action="store_true", help="show all steps, or the selected entries, and run none")
    parser.add_argument("--again", action="store_true", help="also run the selected entries that have passed")
    return parser.parse_args()


def select(given: argparse.Namespace, steps: list[Step], packages: dict[str, sources.Package]) -> list[Entry]:
    known = {name for step in steps for it in step.entries for name in (it.name, it.step)}
    for name in set(given.names) - known:
        sys.exit(f"there is no step {name!r}; scripts/test --list shows the steps, and --list STEP their entries")
    default = 0 if given.names or given.changed else Level.ALL if given.list else Level.SAMPLE
    level = max(given.levels or [default])
    changed = sources.changed_since(given.changed) if given.changed else []
    return [it for step in steps for it in step.entries
            if it.level <= level or {it.name, it.step} & set(given.names)
            or (changed and not step.is_for_release and sources.inputs(it.inputs, packages, changed))]


def fingerprints(entries: list[Entry], packages: dict[str, sources.Package]) -> dict[Entry, str]:
    files, shared = sources.all_files(), [str(FUNCTIONS), "target/pgrx/major"]

    @functools.cache
    def of_files(words: str) -> str:
        return sources.fingerprint(sources.inputs(words, packages, files) + shared)

    return {it: f"{of_files(it.inputs)} {os.getuid()} {it.command}" for it in entries}


def show(steps: list[Step], entries: list[Entry], runner: Runner, with_entries: bool) -> None:
    for step in steps:
        own = [it for it in entries if it.step == step.name]
        if own:
            level, passed = min(it.level for it in own).name.lower(), sum(map(runner.has_passed, own))
            print(f"{step.name:20} {level:8} {passed:3} of {len(own):2} passed  {step.about}")
        for it in own if with_entries else []:
            cost = runner.schedule.costs.get(it.name)
            time = f"{cost.seconds:.0f} s" if cost else ""
            print(f"  {it.name:44} {it.level.name.lower():8} {time:>7} {'passed' if runner.has_passed(it) else ''}")


def main() -> None:
    given, packages = arguments(), sources.read_packages()
    steps = all_steps(packages)
    entries = select(given, steps, packages)
    if not given.list:
        needs_all = any("tools" in it.needs.split() for it in entries)
        subprocess.run(["scripts/setup", "--all" if needs_all else "--test"], check=True)
    # The programs are built from the sources of this moment, so a later edit must not count as tested.
    known, report = fingerprints(entries, packages), Report(entries)
    runner = Runner(Path("target/steps"), lambda entry: known.get(entry, ""), report)
    if given.list:
        show(steps, entries, runner, with_entries=bool(given.names or given.changed or given.levels))
        return
    due = [it for it in entries if given.again or not runner.has_passed(it)]
    builds = builds_for(due)
    report.entries += builds
    report.say(f"{len(due)} entries run after {len(builds)} builds; their output goes to {runner.folder}")
    if any(it.step == scenarios.SLICE for it in entries):
        report.say(f"this commit selects the part {scenarios.slice_of_commit()} of both sweeps")
    for entry in (it for it in entries if it not in due):
        report.add(Result(entry, "passed before", Cost(0, 0)))
    with contextlib.suppress(KeyboardInterrupt):
        for queue in [*([build] for build in builds), due]:
            if not report.names("failed"):
                runner.run(queue)
    # The lower levels must work without root. Whoever names a test, or asks for the promises, needs each result.
    is_quick = not given.names and max(given.levels or [Level.SAMPLE]) <= Level.CI
    # Nobody reads the output of a CI that has passed, and root can install all that the tests need.
    lacks_nothing = os.environ.get("CI") == "true" and os.getuid() == 0
    sys.exit(0 if report.conclude(allows_skips=is_quick and not lacks_nothing, allows_stalls=is_quick) else 1)


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("FAILED: interrupted; the same command continues")
    except subprocess.CalledProcessError as error:
        sys.exit(f"FAILED: {' '.join(error.cmd)}")
