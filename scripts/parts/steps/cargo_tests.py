"""The steps of `cargo test`, with an entry for each program that has tests."""

from collections.abc import Iterator
from dataclasses import dataclass

from steps.sources import CHAOS, DEMO, NODE, SERVER, Package, Program
from steps.step import Entry, Kind, Level, Step


@dataclass(frozen=True)
class Group:
    about: str
    kind: Kind
    # What the tests use besides their dependencies.
    inputs: str
    # Empty for a group of several packages.
    package: str = ""
    needs: str = "extension"


GROUPS = {
    "nodes": Group("nodes as processes, and etcd's API", Kind.TIMED, f"{NODE} releases/", "pgraft-node",
                   "extension verifiers"),
    "sql": Group("PostgreSQL servers with the extension", Kind.TIMED, f"{SERVER} {DEMO} releases/ statemachines/",
                 "pgraft-cluster-tests"),
    "machines": Group("the tools for state machines", Kind.TIMED, f"{NODE} statemachines/", "pgraft-check"),
    "simulation": Group("simulated clusters", Kind.COMPUTING, f"{CHAOS} {NODE}", "pgraft-chaos"),
    "models": Group("the model checker", Kind.COMPUTING, "pgraft-compile statemachines/", "pgraft-model"),
    "modules": Group("the state machines and their SDK", Kind.COMPUTING, "statemachines/"),
    "libraries": Group("all other packages", Kind.COMPUTING,
                       "statemachines/ pgrx-ext/src/ scripts/parts/commit scripts/install .gitattributes "
                       "scripts/parts/majors pgrx-ext/Cargo.toml"),
}
# These libraries are tested with real sockets or a browser, and so with time limits.
TIMED = {f"pgraft-{it}" for it in ("client", "core", "monitor", "report", "run", "run-http", "servers", "tls", "transport")}
# The tests whose names contain one of these texts are an entry of their own.
PARTS = {
    "nodes/processes": ["swaps::", "releases::", "survival::"],
    "models/lib": ["driver::", "failover::", "machine::", "store::"],
    "nodes-slow/processes": ["full_disk"],
    "libraries/failover-sim-operator": ["canary"],
    "libraries/failover-sim-simulation": ["canary"],
}
SAMPLE = {
    "nodes/processes-swaps", "nodes/processes-releases", "nodes/processes-survival", "sql/pages", "sql/smoke",
    "sql/releases", "machines/tutorial", "models/lib-driver", "modules/kv-scripts", "modules/failover-decide",
    "libraries/replica-it", "libraries/store-it", "libraries/supervisor-keeper", "libraries/run-lib",
}
# CI leaves these to --promises. They need much CPU time, and no bug in chaos/mutants is found only by them.
COSTLY = {
    "nodes/etcd", "sql/lock_queues", "machines/behaviour", "machines/check", "machines/findings", "simulation/determinism",
    "simulation/program", "modules/example-agreement-it", "modules/hostile-host", "modules/hostile-random",
    "libraries/failover-sim-operator-canary", "libraries/failover-sim-simulation-canary", "libraries/monitor-it",
    "libraries/report-report",
}
# The slow tests that a guarantee needs. They compile nothing.
PROMISED = {"nodes-slow/processes-full_disk", "sql-slow/postgresql_tools", "sql-slow/releases"}


def group_of(name: str, package: Package) -> str:
    rest = "modules" if package.folder.startswith("statemachines/") else "libraries"
    return next((step for step, group in GROUPS.items() if group.package == name), rest)


def entries(step: str, group: Group, package: str, program: Program) -> Iterator[Entry]:
    whole = f"{step}/{'' if group.package else package.removeprefix('pgraft-') + '-'}{program.name}"
    filters = {f"{whole}-{text.rstrip(':')}": text for text in PARTS.get(whole, [])}
    filters[whole] = " ".join(f"--skip {text}" for text in filters.values())
    inputs, needs = f"{group.inputs} {package}+", f"{group.needs} {package}:{program.option}"
    kind = Kind.TIMED if package in TIMED else group.kind
    for name, words in filters.items():
        command = f"tests {package} {program.option} {words}"
        if not step.endswith("-slow"):
            level = Level.SAMPLE if name in SAMPLE else Level.PROMISES if name in COSTLY else Level.CI
            yield Entry(name, command, inputs, needs, level, kind)
        elif name in PROMISED:
            yield Entry(name, f"slow_{command}", inputs, f"tools {needs}", Level.PROMISES, kind)
        else:
            compiles = step in ("nodes-slow", "machines-slow", "modules-slow")
            older = "extension-16" if step == "sql-slow" else ""
            yield Entry(name, f"slow_{command}", inputs, f"tools {older} {needs}", kind=Kind.ALONE if compiles else kind)


def steps(packages: dict[str, Package]) -> list[Step]:
    quick, slow = [], []
    for step, group in GROUPS.items():
        programs = [(name, it) for name, package in sorted(packages.items()) for it in package.programs
                    if group_of(name, package) == step and name != "pgraft-tidy"]
        quick.append(Step(group.about, [entry for it in programs for entry in entries(step, group, *it)]))
        ignored = [entry for it in programs if it[1].has_slow_tests for entry in entries(f"{step}-slow", group, *it)]
        slow += [Step(f"the slow tests of {group.about}", ignored)] if ignored else []
    return quick + slow
