"""Runs the entries of the queue, and remembers for which sources each one has passed."""

import contextlib
import os
import re
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

from steps import costs, stalls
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
        self.niceness = LOW_PRIORITY
        # By process, with the time of the start.
        self.running: dict[int, tuple[Entry, float]] = {}
        # The CPU time of the first run of each entry that a stall has spoiled.
        self.repeated: dict[Entry, float] = {}

    def file(self, entry: Entry, kind: str) -> Path:
        return self.folder / f"{entry.name}.{kind}"

    def has_passed(self, entry: Entry) -> bool:
        record = self.file(entry, "passed")
        return record.exists() and record.read_text() == self.fingerprint(entry)

    def run(self, entries: list[Entry]) -> None:
        waiting, self.niceness = list(entries), LOW_PRIORITY
        try:
            while waiting or self.running:
                running = [entry for entry, _ in self.running.values()]
                if all(it.kind in (Kind.COMPUTING, Kind.ALONE) for it in running + waiting):
                    self.restore_priority()
                if entry := self.schedule.next(waiting, running):
                    waiting.remove(entry)
                    self.start(entry)
                else:
                    self.report.show_progress(running)
                    waiting += self.finish_one()
        finally:
            for group in self.running:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(group, signal.SIGTERM)

    def restore_priority(self) -> None:
        """When no entry with time limits is left, a low priority would only favour the user's other programs."""
        self.niceness = 0
        for pid in self.running:
            # Only root may raise the priority of processes, but anybody that of the own sessions.
            with contextlib.suppress(OSError):
                Path(f"/proc/{pid}/autogroup").write_text("0")
            with contextlib.suppress(OSError):
                os.setpriority(os.PRIO_PGRP, pid, os.nice(0))

    def start(self, entry: Entry) -> None:
        log = self.file(entry, "log")
        log.parent.mkdir(exist_ok=True)
        self.file(entry, "passed").unlink(missing_ok=True)
        niceness = self.niceness if entry.kind is Kind.COMPUTING else 0
        words = [sys.executable, "-IS", str(FUNCTIONS.with_name("launch.py")), str(niceness)]
        words += ["bash", "-euo", "pipefail", "-c", f'exec < /dev/null &> "$1"; source "$0"; {entry.command}']
        # A session of its own has its own share of the processors, and lets us end all its processes.
        pid = os.posix_spawn(words[0], [*words, str(FUNCTIONS), str(log)], os.environ, setsid=True)
        self.running[pid] = entry, time.monotonic()

    def finish_one(self) -> list[Entry]:
        """Waits for the end of an entry. Returns it if it must run again."""
        pid, status, usage = os.wait4(-1, 0)
        if pid not in self.running:
            return []
        entry, began = self.running.pop(pid)
        log = self.file(entry, "log")
        output = log.read_text(errors="replace")
        phases = re.search(r"set-up \d+ s, faults \d+ s, checks \d+ s", output)
        cpu = usage.ru_utime + usage.ru_stime + self.repeated.get(entry, 0)
        cost = costs.Cost(time.monotonic() - began, cpu, phases[0] if phases else "-")
        skip = re.search(r"\bSKIPPED: (.*)", output)
        for why in re.findall(r"^REPEATED: (.*)", output, re.MULTILINE):
            self.report.say(f"{entry.name} was repeated: {why}")
        stall = stalls.excuse(output) if status else ""
        if stall and entry not in self.repeated:
            self.report.say(f"{entry.name} is repeated: {stall}")
            self.repeated[entry] = cpu
            return [entry]
        if stall:
            self.report.add(Result(entry, "skipped", cost, stall))
        elif status:
            self.report.show_failure(entry, output, log)
            self.report.add(Result(entry, "failed", cost))
        elif skip:
            self.report.add(Result(entry, "skipped", cost, skip[1]))
        else:
            self.file(entry, "passed").write_text(self.fingerprint(entry))
            self.schedule.learn(entry, cost)
            costs.record(self.folder / "costs.tsv", entry.name, cost)
            self.report.add(Result(entry, "passed", cost))
        return []
