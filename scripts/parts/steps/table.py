"""The steps of scripts/test."""

from dataclasses import replace

from steps import cargo_tests, majors, planted, scenarios
from steps.sources import CHAOS, DEMO, FAILOVER, NODE, SERVER, Package
from steps.step import Entry, Kind, Level, Step

HARNESS = "pgraft-servers chaos/deployments/"
PACKAGES = f"{SERVER} {HARNESS} scripts/package scripts/parts/copyright scripts/parts/manual scripts/kubernetes/"
PROGRAMS = "extension verifiers"
TRANSACTIONS = "pgraft-chaos chaos/deployments/test-transactions docs/TRANSACTIONS.md"
# The simulated scenarios that docs/GUARANTEES.md names.
PROMISED = ["everything", "slow-answers", "pauses", "read-leases", "accidents", "live-upgrade", "turnover"]


def deployment(name: str, about: str, inputs: str, needs: str = "", words: str = "") -> Step:
    script = f"chaos/deployments/test-{name}"
    return Step(about, [Entry(name, f"{script} {words}", f"{script} {inputs}", f"tools {PROGRAMS} {needs}",
                              kind=Kind.DEPLOYMENT)])


def promised(step: Step) -> Step:
    return replace(step, entries=[replace(it, level=Level.PROMISES) for it in step.entries])


def alone(step: Step, how: str = "") -> Step:
    return replace(step, entries=[replace(it, kind=Kind.ALONE, command=f"{how} {it.command}") for it in step.entries])


def for_release(step: Step) -> Step:
    return replace(step, is_for_release=True)


def deployments() -> list[Step]:
    upgrade = alone(deployment("upgrade", "a rolling upgrade from the last release",
                               f"{FAILOVER} pgraft-node+ pgraft-cluster-tests+"))
    older = [replace(it, name=f"upgrade-older/{commit}", command=f"PGRAFT_UPGRADE_FROM={commit} {it.command}")
             for commit in ("c743ec1", "3509273", "486c60c") for it in upgrade.entries]
    return [
        deployment("packages", "the packages in a fresh Debian", f"{PACKAGES} pgraft-check", "packaging", "--built"),
        promised(deployment("debian", "the page for Debian", f"{PACKAGES} docs/DEBIAN.md", "package-15", "target/package")),
        deployment("debian-major", "a major upgrade of Debian's clusters", f"{SERVER} scripts/package-files/",
                   "extension-18", '"$(pg_config_of 17)" "$(pg_config_of 18)"'),
        promised(deployment("migration", "from Patroni and back, and a major upgrade",
                            f"{SERVER} {HARNESS} scripts/package-files/ docs/MIGRATION.md", "extension-18", "--no-build")),
        deployment("patroni", "pgraft as the store of Patroni", f"{SERVER} {HARNESS} docs/WITHOUT_FAILOVER.md",
                   words="--no-build"),
        deployment("transactions", "pgraft-chaos sql finds the anomalies of PostgreSQL", TRANSACTIONS),
        deployment("patroni-loss", "pgraft-chaos sql finds the commits that Patroni loses",
                   f"{NODE} {HARNESS} pgraft-chaos docs/WITHOUT_FAILOVER.md"),
        alone(deployment("clients", "other programs for etcd", f"{NODE} {HARNESS} docs/monitoring/")),
        promised(deployment("etcd", "deployments of etcd", f"{NODE} {HARNESS} docs/ETCD.md")),
        promised(upgrade),
        *map(for_release, [
            Step("rolling upgrades from earlier releases", older),
            deployment("kubernetes", "the official image and Kubernetes",
                       f"{PACKAGES} scripts/docker/ docs/CONTAINERS.md", "packaging"),
            alone(deployment("aarch64", "a node on aarch64", f"{NODE} pgraft-servers")),
            alone(deployment("docker", "clusters in containers",
                             f"{SERVER} {DEMO} {HARNESS} scripts/docker/ docs/CONTAINERS.md")),
            alone(deployment("cargo-install", "cargo install of the last commit",
                             "pgraft-programs pgraft-compile chaos/deployments/packages/"), "committed"),
            alone(deployment("fresh", "the last commit on a fresh Debian 13", f"{SERVER} {DEMO} pgraft-check",
                             words="trixie install"), "committed"),
        ]),
    ]


def simulated(name: str, words: str, level: Level = Level.ALL) -> Entry:
    return Entry(name, f"chaos {words}", CHAOS, PROGRAMS, level, Kind.COMPUTING)


def faults(name: str, command: str, level: Level) -> Entry:
    return Entry(f"faults/{name}", f"needs_namespaces; {command}", f"{SERVER} {CHAOS}", PROGRAMS, level)


def headers(major: int) -> Entry:
    command = f"PGRAFT_TEST_MAJOR={major} cargo_test pgraft-formats --test=headers each_number"
    return Entry(f"sql-versions/headers-{major}", command, "pgrx-ext/src/ pgraft-formats+",
                 "tools pgraft-formats:--test=headers")


def sql_version(major: int, package: Package) -> Entry:
    programs = " ".join(f"pgraft-cluster-tests:{it.option}" for it in package.programs)
    command = f"cargo test --quiet --no-fail-fast --package pgraft-cluster-tests --test '*' -- postgresql_{major}"
    return Entry(f"sql-versions/{major}", command, f"{SERVER} pgraft-cluster-tests+",
                 f"tools extension extension-{major} {programs}")


def all_steps(packages: dict[str, Package]) -> list[Step]:
    tidy = [f"pgraft-tidy:{it.option}" for it in packages["pgraft-tidy"].programs]
    rules = ["cargo fmt --all --check", *(f"tests {it.replace(':', ' ')}" for it in tidy),
             "python3 -B -m unittest --quiet --buffer steps.tests.test_queue steps.tests.test_steps",
             "python3 -B -m unittest discover --quiet --start-directory scripts/parts/tests"]
    return [
        Step("formatting, rules for sources, links of the manual",
             [Entry("tidy", "; ".join(rules), "./", " ".join(tidy), Level.SAMPLE, Kind.COMPUTING)]),
        *cargo_tests.steps(packages),
        Step("short runs of both simulations", [
            simulated("chaos/partitions", "run partitions --seed 8", Level.SAMPLE),
            simulated("chaos/failover-sim", "failover-sim --seed 0 --seeds 10", Level.SAMPLE),
        ]),
        Step("real nodes and servers under real faults", [
            faults("nodes", "real --seconds 20", Level.SAMPLE),
            faults("planted-hang", "planted_hang", Level.CI),
            faults("etcd-api", "real etcd-api --seconds 20", Level.CI),
            faults("postgres", "needs_root; real --postgres --seconds 15", Level.CI),
            faults("postgres-cache", "needs_root; real read-leases --postgres --seconds 15", Level.CI),
        ]),
        Step("pgraft-chaos sql on one server",
             [Entry("isolation", "chaos/deployments/test-transactions --quick", TRANSACTIONS, PROGRAMS, Level.CI)]),
        Step("the demonstrations, with a failover that needs no root",
             [Entry("demo", "demo", f"{SERVER} {DEMO} pgraft-servers", PROGRAMS, Level.SAMPLE)]),
        Step("clippy, rustdoc, shellcheck, ruff and mypy",
             [Entry("lint", "scripts/lint", "Cargo. chaos/ clippy.toml model/ node/ pgrx-ext/ scripts/ statemachines/",
                    level=Level.CI, kind=Kind.ALONE)]),
        *scenarios.steps(),
        Step(f"the extension with PostgreSQL {majors.OLDEST} to {majors.NEWEST}",
             [sql_version(major, packages["pgraft-cluster-tests"]) for major in majors.OTHERS]
             + [headers(major) for major in majors.OTHERS]),
        Step("every simulated scenario with a fresh seed, and random modules", [
            *(simulated(f"seeds/{name}", f"sweep {name} --seeds 3", Level.PROMISES) for name in PROMISED),
            simulated("seeds/failover-sim", "failover-sim --seeds 100", Level.PROMISES),
            simulated("seeds/each", "sweep --seeds 1", Level.PROMISES),
            # A client stays with the leader whose last write is then lost on purpose.
            simulated("seeds/staying-client", "run accidents --seed 244145954", Level.PROMISES),
            Entry("seeds/modules", "PGRAFT_MODULES=100 tests pgraft-hostile --test=random", f"{CHAOS} pgraft-hostile+",
                  "extension pgraft-hostile:--test=random", kind=Kind.COMPUTING),
        ]),
        Step("faults at the named points of the simulation, with fresh seeds",
             [simulated(f"rare-states/{name}", f"sweep {name} --seeds 10")
              for name in ("late-reads", "migration-races", "idle-timer", "rotten-entries")]),
        *planted.steps(),
        *deployments(),
        Step("the manual as a website",
             [Entry("website", "scripts/docs", "README.md docs/ CHANGELOG.md scripts/docs scripts/parts/manual", "tools",
                    kind=Kind.COMPUTING)]),
    ]
