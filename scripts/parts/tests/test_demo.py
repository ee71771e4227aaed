"""Tests what scripts/demo prints, with stand-ins for cargo, Docker and the servers. The step `demo` uses real servers."""

import os
import pty
import select
import shutil
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

COPIED = ["scripts/demo", "scripts/install", "scripts/parts/cluster-build", "scripts/parts/demo-steps"]
STAND_INS = {
    "scripts/setup": "echo installing gcc",
    "scripts/parts/check-headers": "",
    "scripts/parts/commit": "echo unknown",
    "scripts/parts/majors": "",
    "scripts/parts/setup-postgresql": "",
    "scripts/cluster": """case $* in
        *--docker*--init*) cargo ;;
        *--init*) [ "$PGRAFT_BINDIR" ] || cargo; eval "$AT_START" ;;
        *--status) echo 'connect with: psql' ;;
        *--leader) echo 1 ;;
        *--sql*) echo 'still here' ;;
        esac""",
    "bin/cargo": r"""echo $$ >> builds
        printf '   Compiling libc v0.2.0\n    Building [=>  ] 7/20: libc\r' >&2
        eval "$IN_BUILD" """,
    "bin/docker": "tar --create builds",
    "bin/pg_config": "[ $1 = --version ] && echo PostgreSQL 17.1 || echo installed",
    "bin/python3": "echo 'missing in the table: 0'",
}
FILES = {
    "target/pgrx/major": "17",
    "target/pgrx/config.toml": 'pg17 = "bin/pg_config"',
    **dict.fromkeys(["pgrx-ext/pgraft.control", "pgrx-ext/sql/pgraft--1.sql"], ""),
    **{f"target/release/{name}": "" for name in ("libpgraft.so", "pgraft", "pgraft-compile")},
    **{name: f"#!/bin/bash\n{code}\n" for name, code in STAND_INS.items()},
}


class Demo(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)
        for name, text in (FILES | {name: Path(name).read_text() for name in COPIED}).items():
            file = self.root / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)
            file.chmod(0o755)
        self.variables = {"PATH": f"{self.root}/bin:{os.environ['PATH']}", "TMPDIR": str(self.root), "TERM": "xterm",
                          "PGRAFT_INSTALL": "--no-verifiers"}

    def run_script(self, command: str, **variables: str) -> tuple[int, str]:
        done = subprocess.run(command.split(), cwd=self.root, env=self.variables | variables,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
        return done.returncode, done.stdout.decode()

    def test_a_success_shows_numbered_steps_and_builds_once(self) -> None:
        for builds, (options, expected) in enumerate([
            ("", r"\[1/4].*installing gcc.*\[2/4].*\[3/4].*psql.*\[4/4].*still here"),
            ("--failover", r"\[3/4].*psql.*\[4/4].*missing in the table: 0"),
            ("--docker --failover", r"\[1/2].*psql.*\[2/2].*missing in the table: 0"),
        ], start=1):
            status, printed = self.run_script(f"scripts/demo {options}")
            self.assertEqual(status, 0, printed)
            self.assertRegex(printed, f"(?s){expected}")
            self.assertNotRegex(printed, "libc|shared_preload_libraries|\r")
            self.assertEqual(len((self.root / "builds").read_text().split()), builds)
            self.assertEqual(list(self.root.glob("*.log")), [])

    def test_a_failed_build_shows_the_end_of_the_log_and_keeps_its_status(self) -> None:
        status, printed = self.run_script("scripts/demo", IN_BUILD="seq 100; echo error: no linker; exit 101")
        [log] = self.root.glob("*.log")
        self.assertEqual(status, 101)
        self.assertTrue(printed.endswith(f"100\nerror: no linker\nFAILED: the whole log is in {log}\n"), printed)
        self.assertNotIn("libc", printed)
        self.assertIn("Compiling libc v0.2.0\n1\n", log.read_text())

    def test_only_an_installation_by_the_user_advises_to_load_the_library(self) -> None:
        status, printed = self.run_script("scripts/demo", AT_START="echo node1 does not start; exit 1")
        self.assertEqual(status, 1)
        self.assertRegex(printed, "installed: .*\nnode1 does not start\nFAILED")
        self.assertIn("add pgraft to shared_preload_libraries", self.run_script("scripts/install --no-verifiers")[1])

    def test_a_terminal_shows_the_progress_and_ctrl_c_ends_the_build(self) -> None:
        terminal, other_end = pty.openpty()
        self.addCleanup(os.close, terminal)
        self.addCleanup(os.close, other_end)
        # If the tests run in the background, they have inherited that SIGINT is ignored.
        demo = subprocess.Popen(["env", "--default-signal", "setsid", "--ctty", "scripts/demo"], cwd=self.root,
                                env=self.variables | {"IN_BUILD": "exec sleep 600"},
                                stdin=other_end, stdout=other_end, stderr=other_end)
        printed = b""
        while b" s, 7 of 20 crates" not in printed:
            self.assertTrue(select.select([terminal], [], [], 120)[0], printed)
            printed += os.read(terminal, 4096)
        cargo = os.pidfd_open(int((self.root / "builds").read_text()))
        self.addCleanup(os.close, cargo)
        os.write(terminal, b"\x03")
        self.assertEqual(demo.wait(120), -signal.SIGINT)
        self.assertTrue(select.select([cargo], [], [], 120)[0], "the build still runs")
