"""Prints a line for each step, the output of each failure, and the summary."""

import shutil
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from steps import stalls
from steps.costs import Cost
from steps.step import Entry

Verdict = Literal["passed", "passed before", "failed", "skipped"]
BUILD = "build"
FAILURE_LINES_MAX = 200


@dataclass(frozen=True)
class Result:
    entry: Entry
    verdict: Verdict
    cost: Cost
    # Why it was skipped.
    reason: str = ""


class Report:
    def __init__(self, entries: list[Entry]) -> None:
        self.entries, self.began = list(entries), time.monotonic()
        self.results: list[Result] = []

    def say(self, text: str, end: str = "\n") -> None:
        clear = "\r\033[K" if sys.stdout.isatty() else ""
        print(clear + text, end=end, flush=True)

    def names(self, verdict: Verdict) -> list[str]:
        return [it.entry.name for it in self.results if it.verdict == verdict]

    def show_progress(self, running: list[Entry]) -> None:
        if sys.stdout.isatty():
            text = f"{len(self.results)} of {len(self.entries)} done; running {' '.join(it.name for it in running)}"
            self.say(text[:shutil.get_terminal_size().columns - 1], end="")

    def show_failure(self, entry: Entry, output: str, log: Path) -> None:
        lines = output.splitlines()[-FAILURE_LINES_MAX:]
        self.say("\n    ".join([f"{entry.name} FAILED; this is the end of {log}:", *lines]))

    def add(self, result: Result) -> None:
        self.results.append(result)
        step = result.entry.step
        done = [it for it in self.results if it.entry.step == step]
        if len(done) == sum(it.step == step for it in self.entries):
            counts = ", ".join(f"{count} {verdict}" for verdict, count in Counter(it.verdict for it in done).items())
            cpu = sum(it.cost.cpu for it in done)
            self.say(f"{time.monotonic() - self.began:5.0f} s  {step:20} {cpu:5.0f} s of CPU time  {counts}")

    def conclude(self, allows_skips: bool, allows_stalls: bool = False) -> bool:
        """Prints the summary. Returns whether the exit code is 0. `allows_stalls` allows only the skips after a stall."""
        skips = [it for it in self.results if it.verdict == "skipped"]
        for reason in dict.fromkeys(it.reason for it in skips):
            names = " ".join(it.entry.name for it in skips if it.reason == reason)
            remedy = "the computer is less busy" if stalls.NOTE in reason else "that is provided"
            self.say(f"skipped: {reason}\n  when {remedy}, run: scripts/test {names}")
        tests = Counter(it.verdict for it in self.results if it.entry.step != BUILD)
        passed, failed = tests["passed"] + tests["passed before"], self.names("failed")
        earlier = f" ({tests['passed before']} of them before, with the same files)" if tests["passed before"] else ""
        left = sum(it.step != BUILD for it in self.entries) - sum(tests.values())
        self.say(f"{passed} passed{earlier}, {len(failed)} failed, {len(skips)} skipped{f', {left} not run' if left else ''}"
                 f" in {time.monotonic() - self.began:.0f} s, with {sum(it.cost.cpu for it in self.results):.0f} s of CPU time")
        if failed:
            self.say(f"FAILED: {' '.join(failed)}")
        elif left:
            self.say("FAILED: interrupted; the same command continues")
        else:
            self.say(f"INCOMPLETE: nothing has failed, but {len(skips)} skipped" if skips else "PASSED")
        are_allowed = all(allows_skips or (allows_stalls and stalls.NOTE in it.reason) for it in skips)
        return are_allowed and not (failed or left)
