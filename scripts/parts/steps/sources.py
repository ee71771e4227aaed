"""Finds the programs with tests, and the files that an entry depends on."""

import functools
import hashlib
import json
import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# Every build depends on these.
BUILD = ("Cargo.", ".cargo/", "rust-toolchain.toml", "statemachines/released/", "statemachines/wit/")
# Inputs of many entries.
NODE = "pgraft-node pgraft-compile"
SERVER = (f"{NODE} pgraft scripts/install scripts/setup scripts/parts/setup- scripts/parts/check-headers "
          "scripts/parts/commit scripts/parts/majors")
CHAOS = "pgraft-chaos pgraft-compile statemachines/"
DEMO = ("scripts/demo scripts/cluster scripts/parts/failover/ scripts/parts/cluster- scripts/parts/demo- "
        "scripts/parts/free-ports")
FAILOVER = f"{SERVER} pgraft-failover-chaos"


@dataclass(frozen=True)
class Program:
    """A program of `cargo test`, and the option that selects it."""

    name: str
    option: str
    has_slow_tests: bool


@dataclass(frozen=True)
class Package:
    folder: str
    dependencies: list[str]
    for_tests: list[str]
    programs: list[Program]


def git(*words: str) -> list[str]:
    output = subprocess.run(["git", *words], check=True, stdout=subprocess.PIPE).stdout
    return [os.fsdecode(name) for name in output.split(b"\0") if name]


def all_files() -> list[str]:
    return git("ls-files", "-z", "--cached", "--others", "--exclude-standard")


def changed_since(commit: str) -> list[str]:
    new = git("ls-files", "-z", "--others", "--exclude-standard")
    return git("diff", "-z", "--name-only", "--no-renames", "--merge-base", commit, "--") + new


@functools.cache
def code_in(path: Path) -> str:
    """The Rust code of a file, or of all files in a folder."""
    return "\n".join(file.read_text() for file in ([path] if path.is_file() else path.rglob("*.rs")))


def programs(target: dict[str, Any]) -> Iterator[Program]:
    """Those of one target of cargo. A library without tests is not compiled for them."""
    root, name, kind = Path(target["src_path"]), target["name"], target["kind"][0]
    is_file = kind == "test" and root.name != "main.rs"
    code = code_in(root) + code_in(root.with_suffix("")) if is_file else code_in(root.parent)
    # The step `upgrade` runs the tests that need the last release.
    is_slow = bool(re.search(r"#\[ignore.*\n(?!fn rolling_upgrade)", code))
    if kind == "test":
        yield Program(name, f"--test={name}", is_slow)
    elif target["test"] and re.search(r"#\[.*\btest\b", code):
        yield Program("bin", "--bins", is_slow) if kind == "bin" else Program("lib", "--lib", is_slow)
    languages = re.findall(r"^ *//[/!] *```(.*)", code, re.MULTILINE)[::2]
    if target["doctest"] and set(languages) - {"text", "toml"}:
        yield Program("doc", "--doc", has_slow_tests=False)


@functools.cache
def pages_of(folder: str) -> set[str]:
    """The names of the files of the manual that the code of a package can read."""
    code = code_in(Path(folder, "src")) + code_in(Path(folder, "tests"))
    return set(re.findall(r'"(?:[\w./]*/)?([\w-]+\.(?:md|json|yaml))"', code))


def read_packages() -> dict[str, Package]:
    described = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"]))
    packages = {}
    for package in described["packages"]:
        ours = [it for it in package["dependencies"] if "path" in it]
        packages[package["name"]] = Package(
            f"{Path(package['manifest_path']).parent.relative_to(described['workspace_root'])}/",
            [it["name"] for it in ours if it["kind"] != "dev"],
            [it["name"] for it in ours if it["kind"] == "dev"],
            [it for target in package["targets"] for it in programs(target)],
        )
    return packages


def inputs(described: str, packages: dict[str, Package], files: Iterable[str]) -> list[str]:
    """Those of the files that can affect an entry with these `inputs`."""
    words = described.split()
    tested = {word[:-1] for word in words if word.endswith("+")}
    pending = [word.rstrip("+") for word in words if word.startswith("pgraft")]
    pending += [other for name in tested for other in packages[name].for_tests]
    paths = tuple(word.removeprefix("./") for word in words) + (BUILD if pending else ())
    used: set[str] = set()
    while pending:
        name = pending.pop()
        pending += [] if name in used else packages[name].dependencies
        used.add(name)
    # The tests of deployments lie in the folder of a package, but are no part of it.
    folders = {it.folder: name for name, it in packages.items()} | {"chaos/deployments/": "", "": ""}
    pages = {page for name in tested for page in pages_of(packages[name].folder)}

    def is_input(file: str) -> bool:
        if file.startswith(("docs/", "README.md")) and Path(file).name in pages:
            return True
        folder = file
        while folder not in folders:
            folder = folder[:folder.rfind("/", 0, -1) + 1]
        owners = tested if file.startswith(f"{folder}tests/") else used
        return file.startswith(paths) or folders[folder] in owners

    return sorted(set(filter(is_input, files)))


def fingerprint(files: list[str]) -> str:
    digest = hashlib.sha256()
    for path in map(Path, files):
        if path.is_file():
            content = hashlib.sha256(path.read_bytes()).digest()
            digest.update(os.fsencode(f"{path} {os.access(path, os.X_OK)}") + content)
    return digest.hexdigest()
