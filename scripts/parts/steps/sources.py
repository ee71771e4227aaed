"""Finds the files that a step depends on."""

import hashlib
import json
import os
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from steps.step import Step

# Every build depends on these.
BUILD = ("Cargo.", ".cargo/", "rust-toolchain.toml", "statemachines/released/", "statemachines/wit/")


@dataclass(frozen=True)
class Package:
    folder: str
    dependencies: list[str]
    for_tests: list[str]


def git(*words: str) -> list[str]:
    output = subprocess.run(["git", *words], check=True, stdout=subprocess.PIPE).stdout
    return [os.fsdecode(name) for name in output.split(b"\0") if name]


def all_files() -> list[str]:
    return git("ls-files", "-z", "--cached", "--others", "--exclude-standard")


def changed_since(commit: str) -> list[str]:
    new = git("ls-files", "-z", "--others", "--exclude-standard")
    return git("diff", "-z", "--name-only", "--no-renames", "--merge-base", commit, "--") + new


def read_packages() -> dict[str, Package]:
    described = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"]))
    packages = {}
    for package in described["packages"]:
        ours = [it for it in package["dependencies"] if "path" in it]
        packages[package["name"]] = Package(
            f"{Path(package['manifest_path']).parent.relative_to(described['workspace_root'])}/",
            [it["name"] for it in ours if it["kind"] != "dev"],
            [it["name"] for it in ours if it["kind"] == "dev"],
        )
    return packages


def inputs(step: Step, packages: dict[str, Package], files: Iterable[str]) -> list[str]:
    """Those of the files that can affect the step."""
    words = step.inputs.split()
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

    def is_input(file: str) -> bool:
        folder = max((it for it in folders if file.startswith(it)), key=len)
        owners = tested if file.startswith(f"{folder}tests/") else used
        return file.startswith(paths) or folders[folder] in owners

    return sorted(set(filter(is_input, files)))


def fingerprint(settings: str, files: list[str]) -> str:
    digest = hashlib.sha256(settings.encode())
    for path in map(Path, files):
        if path.is_file():
            content = hashlib.sha256(path.read_bytes()).digest()
            digest.update(os.fsencode(f"{path} {os.access(path, os.X_OK)}") + content)
    return digest.hexdigest()
