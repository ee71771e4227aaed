//! A client that installs hostile modules as state machines, and sends each of them the command
//! that does harm, again and again. The outcome must be the one that the module's author expects.
//! If a node stops, the simulation reports it.

use std::rc::Rc;
use std::time::Duration;

use pgraft_core::rpc::{Answer, Op};
use pgraft_core::staging::Module;
use pgraft_host::{Change, HostCode};
use pgraft_hostile::{Expected, Hostile};
use tokio::time::sleep;

use super::{Shared, send_request};
use crate::modules;

/// Pause between two commands.
const PAUSE: Duration = Duration::from_millis(250);

/// Calls the modules with these names, one after the other, until the faults end.
pub(crate) async fn call_hostile_modules(shared: Rc<Shared>, names: Vec<String>) {
    let is_wanted = |module: &&Hostile| names.iter().any(|name| name == module.name);
    let modules: Vec<&Hostile> = modules::hostile().iter().filter(is_wanted).collect();
    for turn in 0.. {
        sleep(PAUSE).await;
        if modules.is_empty() || shared.roster.have_faults_ended() {
            return;
        }
        // Each round of modules is sent to another node.
        let up = shared.roster.up();
        if let Some(node) = up.get(turn / modules.len() % up.len().max(1)) {
            call(&shared, *node, modules[turn % modules.len()]).await;
        }
    }
}

/// Sends the harmful command to a node. Installs the module if the cluster does not have it yet.
async fn call(shared: &Shared, node: u64, module: &Hostile) {
    let (command, expected) = match &module.expected {
        Expected::Rejected { command, code } => (command, Err(*code)),
        Expected::Answered { command, reply } => (command, Ok(reply)),
        Expected::Refused(_) | Expected::NotLoaded(_) => return,
    };
    let (machine, payload) = (module.name.to_owned(), command.clone());
    let answer = send_request(&shared.roster, node, Op::Command { machine, payload }).await;
    // Without an outcome, the node could not carry out the command. This is not a violation.
    let Some(Answer::Outcome { outcome, .. }) = answer else { return };
    match outcome.as_ref().err().and_then(|rejection| rejection.host_code()) {
        Some(HostCode::UnknownMachine) => install(shared, node, module).await,
        Some(HostCode::Throttled) => {}
        _ if outcome.as_ref().map_err(|rejection| rejection.code) == expected => {
            shared.journal.mark("hostile_module_called");
        }
        _ => {
            let says = format!("n{node} answered {outcome:?} to {}", module.name);
            shared.journal.violation("hostile modules are kept in check", says);
        }
    }
}

/// Tries to install a module. The next command shows whether it worked.
async fn install(shared: &Shared, node: u64, module: &Hostile) {
    let component = Module::new(&module.bytes).expect("it is a component");
    for (_, part) in component.stage() {
        send_request(&shared.roster, node, part).await;
    }
    let install = Change::Install {
        machine: module.name.to_owned(),
        sha256: component.sha256(),
        config: Vec::new(),
        limits: Vec::new(),
    };
    let op = Op::Change { change: install.encode(), dry_run: false, force: false };
    send_request(&shared.roster, node, op).await;
}
