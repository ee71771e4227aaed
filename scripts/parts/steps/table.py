"""The steps of scripts/test.

Tests of servers mostly wait, so they run beside steps that only compute, which have a low priority.
"""

from dataclasses import replace

from steps.sources import Package
from steps.step import Step

# cargo knows what it has built, so these run whenever a step needs them. "tools" is `scripts/setup --all`.
BUILDS = [
    Step("extensions", "", "for other in 14 15 16 18; do extension $other; done"),
    Step("packaging", "", "scripts/package --dev"),
    Step("extension", "", 'extension "$major"; compile_modules'),
    Step("scenarios", "", "cargo build --quiet --package pgraft-failover-chaos --example scenarios"),
    Step("tests", "", "build_tests"),
]

NODE = "pgraft-node pgraft-compile"
SERVER = f"{NODE} pgraft scripts/install scripts/setup scripts/parts/setup- scripts/parts/check-headers scripts/parts/commit"
PAGES = "README.md docs/"
CHAOS = "pgraft-chaos pgraft-compile statemachines/"
DEMO = "scripts/demo scripts/cluster scripts/parts/failover/ scripts/parts/cluster- scripts/parts/demo.toml"
FAILOVER = f"{SERVER} pgraft-failover-chaos"
HARNESS = "pgraft-servers chaos/deployments/"
PACKAGES = f"{SERVER} {HARNESS} scripts/package scripts/parts/copyright scripts/kubernetes/"
TO_18 = '--upgrade-to "$(dirname "$(pg_config_of 18)")"'
TESTS = "extension tests"
TRANSACTIONS = "pgraft-chaos chaos/deployments/test-transactions docs/TRANSACTIONS.md"

# The packages with steps of their own: name, subject, lane, and what their tests use besides their dependencies.
GROUPS = {
    "pgraft-node": ("nodes", "nodes as processes, and etcd's API", "nodes", f"{NODE} {PAGES} releases/"),
    "pgraft-cluster-tests": ("sql", "PostgreSQL servers with the extension", "servers",
                             f"{SERVER} {PAGES} {DEMO} releases/ statemachines/"),
    "pgraft-check": ("machines", "the tools for state machines", "machines", f"{NODE} {PAGES} statemachines/"),
    "pgraft-chaos": ("simulation", "simulated clusters", "computing", f"{CHAOS} {NODE} {PAGES}"),
    "pgraft-model": ("models", "the model checker", "computing", f"pgraft-compile {PAGES} statemachines/"),
}


def in_lane(stage: int, lane: str, *steps: Step) -> list[Step]:
    return [replace(step, stage=stage, lane=lane) for step in steps]


def cargo_tests(packages: dict[str, Package]) -> list[Step]:
    groups = [([package], *group) for package, group in GROUPS.items()]
    rest = set(packages) - {*GROUPS, "pgraft", "pgraft-tidy"}
    modules = {it for it in rest if packages[it].folder.startswith("statemachines/")}
    # The lane of the servers ends first, and `libraries` alone would leave a processor idle.
    groups.append((sorted(modules), "modules", "the state machines and their SDK", "servers", f"{PAGES} statemachines/"))
    groups.append((sorted(rest - modules), "libraries", "all other packages", "computing",
                   f"{PAGES} statemachines/ pgrx-ext/src/ scripts/parts/commit .gitattributes"))
    quick, slow = [], []
    for names, name, about, lane, more in groups:
        options = " ".join(f"--package={it}" for it in names)
        inputs = " ".join([more, *(f"{it}+" for it in names)])
        how = "gently " if lane == "computing" or name == "modules" else ""
        quick += in_lane(1, lane, Step(name, about, f"{how}tests {options}", inputs, TESTS, is_quick=True))
        needs = f"tools {TESTS} {'extensions' if name == 'sql' else ''}"
        slow += in_lane(3, "servers" if name in ("nodes", "sql") else "computing",
                        Step(f"{name}-slow", f"the slow tests of {about}", f"{how}slow_tests {options}", inputs, needs))
    return quick + [step for step in slow if step.name != "models-slow"]


def failover(name: str, about: str, scenarios: str, major: str = "$major", needs: str = "", more: str = "") -> Step:
    return Step(name, about, f"failover {major} {scenarios}", f"{FAILOVER} {more}", f"extension scenarios {needs}")


def deployment(name: str, about: str, inputs: str, needs: str = "", words: str = "") -> Step:
    script = f"chaos/deployments/test-{name}"
    return Step(name, about, f"{script} {words}", f"{script} {inputs}", f"tools {needs}")


def for_release(step: Step, how: str = "") -> Step:
    return replace(step, is_for_release=True, command=f"{how} {step.command}")


def all_steps(packages: dict[str, Package]) -> list[Step]:
    tidy = ("cargo fmt --all --check; tests --package pgraft-tidy;"
            "python3 -B -m unittest --quiet --buffer steps.tests.test_steps")
    faults = ("needs_namespaces; real --seconds 20; real etcd-api --seconds 20;"
              "needs_root; real --postgres --seconds 15")
    versions = "cargo test --quiet --no-fail-fast --package pgraft-cluster-tests -- postgresql_1{4,5,6,8}"
    seeds = ("gently chaos sweep --seeds 1; chaos failover-sim --seconds 60;"
             "chaos sweep everything slow-answers pauses accidents live-upgrade --seeds 3;"
             "PGRAFT_MODULES=100 tests --package pgraft-hostile --test random")
    upgrade = deployment("upgrade", "a rolling upgrade from the last release",
                         f"{FAILOVER} pgraft-node+ pgraft-cluster-tests+")
    older = replace(upgrade, name="upgrade-older", about="a rolling upgrade from 486c60c")
    return [
        Step("tidy", "formatting, rules for sources, links of the manual", tidy, "./", is_quick=True),
        *cargo_tests(packages),
        Step("faults", "real nodes and servers under real faults", faults, f"{SERVER} {CHAOS}", TESTS,
             is_quick=True, stage=1, lane="nodes"),
        Step("isolation", "pgraft-chaos sql on one server", "chaos/deployments/test-transactions --quick",
             TRANSACTIONS, TESTS, is_quick=True, stage=1, lane="nodes"),
        *in_lane(
            2, "",
            Step("demo", "the demonstrations", "demo", f"{SERVER} {DEMO} pgraft-servers", "extension", is_quick=True),
            replace(failover("failover", "a selection of the failover's scenarios", "--quick"), is_quick=True),
        ),
        *in_lane(
            3, "failover",
            failover("failover-takeover", "kills, cuts, restores and promotions", "1-12"),
            failover("failover-changes", "rewinds, switchovers, members and resources", "13-21"),
            failover("failover-tools", "backups, subscribers, proxies and alerts", "22-24,alerts", needs="tools",
                     more="docs/"),
            failover("failover-accidents", "power cuts, mistakes of operators, and the soak",
                     "25-28,accidents,founded-again,commands,soak"),
            failover("failover-servers", "stuck processes, disks, settings and slots", "29-32"),
            for_release(Step("failover-steps", "each step of pgraft run fails, hangs and kills it", "failover_steps",
                             FAILOVER, "extension scenarios")),
            failover("failover-operation", "shared settings, restarts, pools and Patroni's paths", "33-36",
                     needs="tools", more="docs/CLUSTER.md scripts/package-files/"),
            failover("failover-reads", "fresh reads", "37-38 --seconds 90", needs="tools", more="docs/FRESH_READS.md"),
            failover("failover-eras", "restores and major upgrades", f"39-49 {TO_18}", "17", "tools extensions"),
            failover("failover-eras-14", "pgBackRest's restores, and an upgrade from PostgreSQL 14",
                     f"restore-pgbackrest,major-upgrade {TO_18}", "14", "tools extensions"),
            failover("failover-sites", "a far site, moves and take-overs", "50-99"),
            for_release(failover("failover-era-steps", "failures and power cuts in restores and upgrades",
                                 f"era-steps {TO_18}", "17", "extensions")),
            *(
                for_release(failover(f"failover-{major}", f"scenarios with PostgreSQL {major}", some, str(major),
                                     "tools extensions"))
                # Debian's pgBackRest knows no version after 15.
                for major, some in [(14, "1-3,10-15,23,27,29-33,restarts,37"), (15, "14,22,27,31"), (16, "14,27,31"),
                                    (18, "1-3,10-15,23,27,29-33,restarts,37")]
            ),
        ),
        *in_lane(
            3, "servers",
            Step("sql-versions", "the extension with PostgreSQL 14 to 18", versions,
                 f"{SERVER} pgraft-cluster-tests+", f"tools extensions {TESTS}"),
            deployment("packages", "the packages in a fresh Debian", f"{PACKAGES} pgraft-check", "packaging", "--built"),
            deployment("debian", "the page for Debian", f"{PACKAGES} docs/DEBIAN.md", "packaging", "target/package"),
            deployment("debian-major", "a major upgrade of Debian's clusters", f"{SERVER} scripts/package-files/",
                       "extensions", '"$(pg_config_of 17)" "$(pg_config_of 18)"'),
            deployment("migration", "from Patroni and back, and a major upgrade",
                       f"{SERVER} {HARNESS} scripts/package-files/ docs/MIGRATION.md", "extensions"),
            deployment("patroni", "pgraft as the store of Patroni", f"{SERVER} {HARNESS} docs/HIGH_AVAILABILITY.md"),
            deployment("transactions", "pgraft-chaos sql finds the anomalies of PostgreSQL", TRANSACTIONS, TESTS),
            deployment("patroni-loss", "pgraft-chaos sql finds the commits that Patroni loses",
                       f"{NODE} {HARNESS} pgraft-chaos docs/HIGH_AVAILABILITY.md", TESTS),
            deployment("clients", "other programs for etcd", f"{NODE} {HARNESS} docs/monitoring/"),
            deployment("etcd", "deployments of etcd", f"{NODE} {HARNESS} docs/ETCD.md"),
            for_release(deployment("kubernetes", "the official image and Kubernetes",
                                   f"{PACKAGES} scripts/docker/ docs/CONTAINERS.md", "packaging")),
            for_release(deployment("aarch64", "a node on aarch64", f"{NODE} pgraft-servers")),
        ),
        *in_lane(
            3, "computing",
            Step("seeds", "every simulated scenario with a fresh seed, and random modules", seeds,
                 f"{CHAOS} pgraft-hostile+", TESTS),
            Step("rare-states", "faults at the named points of the simulation, with fresh seeds",
                 "gently chaos sweep late-reads migration-races idle-timer rotten-entries --seeds 10", CHAOS, TESTS),
            Step("website", "the manual as a website", "scripts/docs", f"{PAGES} CHANGELOG.md scripts/docs", "tools"),
            Step("lint", "clippy, rustdoc, shellcheck, ruff and mypy", "gently scripts/lint",
                 "Cargo. chaos/ clippy.toml model/ node/ pgrx-ext/ scripts/ statemachines/"),
            for_release(Step("planted-bugs", "the checkers find all planted bugs",
                             "cargo run --quiet --package pgraft-mutants -- run --all",
                             f"{SERVER} {CHAOS} pgraft-model pgraft-mutants", TESTS), "gently"),
        ),
        *in_lane(
            3, "building",
            for_release(deployment("docker", "clusters in containers",
                                   f"{SERVER} {DEMO} {HARNESS} scripts/docker/ docs/CONTAINERS.md"), "gently"),
            for_release(deployment("cargo-install", "cargo install of the last commit",
                                   "pgraft-programs pgraft-compile chaos/deployments/packages/"), "committed gently"),
            for_release(deployment("fresh", "the last commit on a fresh Debian 13", f"{SERVER} {DEMO} pgraft-check",
                                   words="trixie install"), "committed gently"),
        ),
        # It installs the last release for a moment, so nothing else may run.
        *in_lane(4, "", upgrade, for_release(older, "PGRAFT_UPGRADE_FROM=486c60c")),
    ]
