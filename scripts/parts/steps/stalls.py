"""Recognizes the output of tests that have only missed time limits because the computer was busy.

The harness in chaos/servers/src/stalls.rs measures the stalls, and adds a note to the message of such a test.
"""

import re

NOTE = "(in a stall:"


def excuse(output: str) -> str:
    """The first note in the output of a failed `cargo test`, if each of its panics has one. Otherwise it is empty."""
    failed = re.findall(r"^test result: FAILED\. \d+ passed; (\d+) failed", output, re.MULTILINE)
    tests = re.split(r"^---- .* stdout ----$", output, flags=re.MULTILINE)[1:]
    if not tests or len(tests) != sum(map(int, failed)):
        return ""
    # `assert_eq!` prints its values in two more lines.
    panics = [re.findall(r"panicked at .*\n(.*(?:\n  left: .*)?)", it) for it in tests]
    if all(messages and all(NOTE in it for it in messages) for messages in panics):
        return " ".join(panics[0][0].split())
    return ""
