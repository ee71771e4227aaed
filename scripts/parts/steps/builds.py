"""The builds that entries can need. cargo knows what it has built, so they run whenever an entry needs them."""

from steps import majors
from steps.report import BUILD
from steps.step import Entry, Kind

# In their order. "tools", which is `scripts/setup --all`, comes before them.
BUILDS = {
    # 15 is last, so that its package needs no other build.
    **{f"extension-{major}": f"extension {major}" for major in sorted(majors.OTHERS, key=lambda it: it == 15)},
    "package-15": "scripts/package --dev 15",
    "packaging": "scripts/package --dev",
    "extension": 'extension "$major"; compile_modules',
    "verifiers": "cargo build --package=pgraft-{chaos,check,model,servers,features}",
    "scenarios": "cargo build --package pgraft-failover-chaos --example scenarios",
}


def builds_for(entries: list[Entry]) -> list[Entry]:
    needs = {word for entry in entries for word in entry.needs.split()}
    commands = {name: command for name, command in BUILDS.items() if name in needs}
    # cargo applies an option to all packages of a call, so each kind of program has a call of its own.
    programs = [word.split(":") for word in needs if ":" in word]
    for kind in ("lib", "bin", "test"):
        words = {it for package, option in programs if option.startswith(f"--{kind}")
                 for it in (f"--package={package}", option)}
        if words:
            commands[f"{kind}-programs"] = f"cargo test --no-run {' '.join(sorted(words))}"
    return [Entry(f"{BUILD}/{name}", command, kind=Kind.ALONE) for name, command in commands.items()]
