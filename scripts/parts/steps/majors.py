"""The supported major versions of PostgreSQL."""

import subprocess

ALL = [int(word) for word in subprocess.check_output(["scripts/parts/majors"]).split()]
DEFAULT = int(subprocess.check_output(["scripts/parts/majors", "--default"]))
OLDEST, NEWEST = ALL[0], ALL[-1]
# Most steps use the default version. Each of these has builds and steps of its own.
OTHERS = [major for major in ALL if major != DEFAULT]
