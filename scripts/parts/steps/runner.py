"""Runs the entries of the queue, and remembers for which sources each one has passed."""

import contextlib
import os
import re
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

from steps import costs
from steps.report import Report, Result
from steps.schedule import Schedule
from steps.step import Entry, Kind

FUNCTIONS = Path(__file__).with_name("functions")
LOW_PRIORITY = 15


class Runner:
    def __init__(self, folder: Path, fingerprint: Callable[[Entry], str], report: Report) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.fingerprint, self.report = folder, fingerprint, report
        self.schedule = Schedule(len(os.sched_getaffinity(0)), costs.read(costs.COMMITTED))
        # By process, with the time of the start.
        self.running: dict[int, tuple[Entry, float]] = {}

    def file(self, entry: Entry, kind: str) -> Path:
        return self.folder / f"{entry.name}.{kind}"

    def has_passed(self, entry: Entry) -> bool:
        record = self.file(entry, "passed")
        return record.exists() and record.read_text() == self.fingerprint(entry)

    def run(self, entries: list[Entry]) -> None:
        waiting = list(entries)
        try:
            while waiting or self.running:
                running = [entry for entry, _ in self.running.values()]
                if entry := self.schedule.next(waiting, running):
                    waiting.remove(entry)
                    self.start(entry)
                else:
                    self.report.show_progress(running)
                    self.finish_one()
        finally:
            for group in self.running:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(group, signal.SIGTERM)

    def start(self, entry: Entry) -> None:
        log = self.file(entry, "log")
        log.parent.mkdir(exist_ok=True)
        self.file(entry, "passed").unlink(missing_ok=True)
        niceness = LOW_PRIORITY if entry.kind is Kind.COMPUTING else 0
        words = [sys.executable, "-IS", str(FUNCTIONS.with_name("launch.py")), str(niceness)]
        words += ["bash", "-euo", "pipefail", "-c", f'exec < /dev/null &> "$1"; source "$0"; {entry.command}']
        # A session of its own has its own share of the processors, and lets us end all its processes.
        pid = os.posix_spawn(words[0], [*words, str(FUNCTIONS), str(log)], os.environ, setsid=True)
        self.running[pid] = entry, time.monotonic()

    def finish_one(self) -> None:
        pid, status, usage = os.wait4(-1, 0)
        if pid not in self.running:
            return
        entry, began = self.running.pop(pid)
        log = self.file(entry, "log")
        output = log.read_text(errors="replace")
        phases = re.search(r"set-up \d+ s, faults \d+ s, checks \d+ s", output)
        cost = costs.Cost(time.monotonic() - began, usage.ru_utime + usage.ru_stime, phases[0] if phases else "-")
        skip = re.search(r"\bSKIPPED: (.*)", output)
        if status:
            self.report.show_failure(entry, output, log)
            self.report.add(Result(entry, "failed", cost))
        elif skip:
            self.report.add(Result(entry, "skipped", cost, skip[1]))
        else:
            self.file(entry, "passed").write_text(self.fingerprint(entry))
            self.schedule.learn(entry, cost)
            costs.record(self.folder / "costs.tsv", entry.name, cost)
            self.report.add(Result(entry, "passed", cost))
