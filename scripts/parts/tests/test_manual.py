"""Tests the manual as the packages ship it, and the checker that the tests of the packages use."""

import subprocess
import tempfile
import unittest
from pathlib import Path


class Manual(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)
        subprocess.run(["scripts/parts/manual", self.folder], check=True)

    def check(self) -> tuple[int, str]:
        done = subprocess.run(["chaos/deployments/packages/check-manual", self.folder],
                              capture_output=True, text=True, check=False)
        return done.returncode, done.stderr

    def test_all_pages_are_there_and_their_links_work(self) -> None:
        self.assertEqual(self.check(), (0, ""))

    def test_canary_a_missing_page_and_dead_links_are_found(self) -> None:
        (self.folder / "BACKUPS.md").unlink()
        (self.folder / "planted.md").write_text('![a](none.png "A title") [b](none.md#heading) [c](..)')
        status, printed = self.check()
        self.assertEqual(status, 1)
        for mistake in ("BACKUPS.md is missing", "link to none.png;", "link to none.md;", "link to ..;"):
            self.assertIn(mistake, printed)
