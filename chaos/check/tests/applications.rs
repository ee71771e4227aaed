//! Measures the checkers with four small applications. Each correct machine must pass all checkers,
//! and `pgraft machine check` must find the bugs in its `bugs.toml`. A language model has planted
//! those without seeing the checkers' code. `--nocapture` shows which part finds which bug.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

#[expect(dead_code, reason = "other tests use the rest")]
mod home;

// Only for the lints. The tests build these files as projects.
#[cfg(clippy)]
#[allow(dead_code, clippy::duplicate_mod, reason = "each one is a program of its own")]
mod applications {
    #[path = "ledger/lib.rs"]
    mod ledger;
    #[path = "ledger/old.rs"]
    mod old_ledger;
    #[path = "queue/lib.rs"]
    mod queue;
}

use home::Home;

/// A project with one of the applications.
struct Application {
    home: Home,
    /// The file that the bugs change.
    source: &'static str,
    /// For `test` and `check`.
    options: &'static str,
}

impl Application {
    fn new(name: &str, prepare: &str, source: &'static str) -> Application {
        let home = Home::new();
        let from = format!("from=$root/chaos/check/tests/applications/{name}");
        home.run(&format!("{from}; {prepare}; cp $from/*.toml app"), 0, "");
        Application { home, source, options: "" }
    }

    fn in_rust(name: &str) -> Application {
        let prepare = "$tool new app; rm -r app/examples app/tests; cp $from/*.rs app/src";
        Application::new(name, prepare, "app/src/lib.rs")
    }

    fn in_typescript(name: &str) -> Application {
        let prepare =
            "$tool new app --lang ts; cp $from/*.ts app; (cd app; npm install --no-audit)";
        Application::new(name, prepare, "app/machine.ts")
    }

    /// `check` includes the model checker and the scenarios of the chaos suite.
    fn measure(&self) {
        let Application { home, source, options } = self;
        for checker in ["test", "check"] {
            home.run(&format!("$tool {checker} app {options}"), 0, "\nPASSED");
        }
        let (correct, bugs) = (home.read(source), home.read("app/bugs.toml"));
        let bugs: toml::Table = bugs.parse().unwrap();
        for bug in bugs["bug"].as_array().unwrap() {
            let field = |name: &str| bug[name].as_str().unwrap();
            println!("{}", field("name"));
            home.edit(source, field("find"), field("replace"));
            let printed = home.run(&format!("$tool check app {options} --seed 1"), 1, " FAILED ");
            println!("    {}", printed.lines().find(|line| line.contains(" FAILED ")).unwrap());
            home.write(source, &correct);
        }
    }
}

#[test]
#[ignore = "builds and checks six modules; scripts/test --all runs it"]
fn queue() {
    Application::in_rust("queue").measure();
}

#[test]
#[ignore = "builds and checks seven modules; scripts/test --all runs it"]
fn ledger() {
    let ledger = Application { options: "--from old.wasm", ..Application::in_rust("ledger") };
    let new = ledger.home.read(ledger.source);
    ledger.home.run("cp app/src/old.rs app/src/lib.rs; $tool build app --out old.wasm", 0, "");
    ledger.home.write(ledger.source, &new);
    ledger.measure();
}

#[test]
#[ignore = "builds and checks six modules; scripts/test --all runs it"]
fn limiter() {
    Application::in_typescript("limiter").measure();
}

#[test]
#[ignore = "builds and checks six modules; scripts/test --all runs it"]
fn scheduler() {
    Application::in_typescript("scheduler").measure();
}
