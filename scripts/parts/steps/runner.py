"""Runs steps, and remembers for which sources each one has passed."""

import contextlib
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from steps.step import Step

FUNCTIONS = Path(__file__).with_name("functions")


@dataclass
class Running:
    step: Step
    fingerprint: str
    began: float


class Runner:
    def __init__(self, folder: Path, fingerprint: Callable[[Step], str]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder, self.fingerprint = folder, fingerprint
        self.began, self.cpu = time.monotonic(), 0.0
        self.running: dict[int, Running] = {}
        self.failed: list[str] = []

    def file(self, step: Step, kind: str) -> Path:
        return self.folder / f"{step.name}.{kind}"

    def has_passed(self, step: Step) -> bool:
        record = self.file(step, "passed")
        return record.exists() and record.read_text() == self.fingerprint(step)

    def say(self, text: str) -> None:
        print(f"== {time.monotonic() - self.began:.0f} s: {text}", flush=True)

    def run(self, steps: list[Step]) -> None:
        waiting = list(steps)
        try:
            while waiting or self.running:
                stage = min(step.stage for step in waiting + [it.step for it in self.running.values()])
                for step in list(waiting):
                    if step.stage == stage and all(it.step.lane != step.lane for it in self.running.values()):
                        waiting.remove(step)
                        self.start(step)
                self.finish_one()
        finally:
            for group in self.running:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(group, signal.SIGTERM)

    def start(self, step: Step) -> None:
        log = self.file(step, "log")
        self.say(f"{step.name} begins; its output is in {log}")
        self.file(step, "passed").unlink(missing_ok=True)
        running = Running(step, self.fingerprint(step), time.monotonic())
        words = ["bash", "-euo", "pipefail", "-c", f'exec < /dev/null &> "$1"; source "$0"; {step.command}']
        words += [str(FUNCTIONS), str(log)]
        # A process group of its own lets us end all its processes. Python ignores these two signals.
        restored = (signal.SIGPIPE, signal.SIGXFSZ)
        self.running[os.posix_spawnp("bash", words, os.environ, setpgroup=0, setsigdef=restored)] = running

    def finish_one(self) -> None:
        pid, status, usage = os.wait4(-1, 0)
        if pid not in self.running:
            return
        ended, cpu = self.running.pop(pid), usage.ru_utime + usage.ru_stime
        step, self.cpu = ended.step, self.cpu + cpu
        print(self.file(step, "log").read_text(errors="replace"), end="")
        verdict = "FAILED" if status else "passed"
        self.say(f"{step.name} {verdict} after {time.monotonic() - ended.began:.0f} s, with {cpu:.0f} s of CPU time")
        if status:
            self.failed.append(step.name)
        else:
            self.file(step, "passed").write_text(ended.fingerprint)
