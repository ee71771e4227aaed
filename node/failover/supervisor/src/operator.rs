//! Plans the commands of `pgraft failover` that can lose something, without I/O. [`plan`] turns a
//! request and the [`Facts`] about the cluster into a refusal or a [`Plan`]. The driver (the part
//! of `pgraft run` that does the I/O) asks other servers for missing facts, carries the steps out,
//! and waits for the plan's goal. It decides nothing, so the simulation checks the commands as they
//! are shipped.
//!
//! | module | content |
//! |---|---|
//! | `facts`, `questions` | what the cluster and its servers have said |
//! | `plans`, `goal`, `watch` | steps, losses and consent, and when a command has succeeded |
//! | `discard` | what each command loses that discards commits |
//! | `restore`, `upgrade`, `ending`, `finish` | these commands, `--undo`, `--cancel`, `--finish` |
//! | `eras`, `progress`, `arrival` | the shared checks and the progress of these commands |
//! | `rescue` | `force` and `abandon` |
//! | `take_over` | `take-over` |
//! | `sites` | `switch --site` and `rejoin` |
//! | `successors` | who takes over in a planned change, and what it waits for |
//! | `servers` | `remove`, `reinit`, `replay` and delays |
//! | `advice`, `remedies` | why no server takes commits, and the remedy |

mod advice;
mod arrival;
mod discard;
mod ending;
mod eras;
mod facts;
mod finish;
mod goal;
mod plans;
mod progress;
mod questions;
mod remedies;
mod rescue;
mod restore;
mod servers;
mod sites;
mod successors;
mod take_over;
mod upgrade;
mod watch;

use pgraft_run_types::control::Request;
use pgraft_run_types::delay::DelayRequest;
use pgraft_run_types::eras::EraRequest;

pub use self::advice::{advice, advice_for_nodes};
pub use self::facts::{
    Facts, Findings, FoundSlot, Inquiry, LastPulse, TakeOverReport, failure_reason, server_id,
};
pub use self::goal::Goal;
pub use self::plans::{Consent, Loss, NoPlan, Plan, PlanRefusal, PlanStep};
use self::plans::{Planned, refuse};
pub use self::progress::operation_text;
pub use self::remedies::{Advice, Remedy};
use self::rescue::AbandonMode;
pub use self::servers::check_delay;
pub(crate) use self::successors::BACKLOG_BYTES;
pub use self::successors::{successor, switchover_obstacle, switchover_text};
pub use self::watch::GoalWatch;

/// Whether the facts for a request must come from a linearizable read.
pub fn needs_majority(request: &Request) -> bool {
    match request {
        // Of the requests to a delayed standby, only a change of the delay needs Raft.
        Request::Delay { order, .. } => matches!(order, DelayRequest::Delay { .. }),
        // These are the remedies for a lost majority.
        Request::Abandon | Request::CheckAbandon | Request::TakeOver { .. } => false,
        _ => true,
    }
}

/// Plans a request. If the operator has agreed to an earlier plan, `consent` describes that plan,
/// and the new one must not lose more.
///
/// # Errors
/// If the request is refused, or if more facts are needed.
pub fn plan(request: &Request, consent: Option<&Consent>, facts: &Facts) -> Result<Plan, NoPlan> {
    let plan = match request {
        Request::Era(request) => plan_era(request, facts),
        Request::Force { name, lose_commits } => rescue::force(facts, name, *lose_commits),
        Request::Abandon => rescue::abandon(facts, AbandonMode::Execute),
        Request::CheckAbandon => rescue::abandon(facts, AbandonMode::CheckOnly),
        Request::TakeOver { lose_commits } => take_over::plan(facts, *lose_commits),
        Request::Move(site) => sites::move_to(facts, site),
        Request::Rejoin { names, site } => sites::rejoin(facts, names, site.as_deref()),
        Request::Remove(name) => servers::remove(facts, name),
        Request::Reinit(name) => servers::reinit(facts, name),
        Request::Delay { name, order } => servers::delay(facts, name, order),
        other => refuse(format!("{other:?} has no plan; send it by itself")),
    }?;
    let needed = plan.consent(&facts.cluster.eras);
    let why = match consent {
        Some(given) if given.operation != needed.operation => {
            "another command has replaced the operation"
        }
        Some(given) if !given.losses.is_superset(&needed.losses) => "the command would lose more",
        _ => return Ok(plan),
    };
    refuse(format!("nothing was changed, because {why} since the question; repeat the command"))
}

/// Plans a request of `restore` or `upgrade`. These commands replace the cluster's database, and so
/// begin a new era. With `--check`, the plan has its report and its losses, but no steps.
fn plan_era(request: &EraRequest, facts: &Facts) -> Planned {
    use pgraft_run_types::eras::EraRequest::*;
    let plan = match *request {
        Restore { ref to, ref on, ref from } => {
            restore::begin(facts, to, on.as_deref(), from.clone())
        }
        Accept { alone, lose_commits, .. } => restore::accept(facts, alone, lose_commits),
        Upgrade { ref bindir, alone, check, rehearsal } => {
            upgrade::begin(facts, bindir, alone, check, rehearsal)
        }
        Undo { of_upgrade, lose_commits, .. } => ending::undo(facts, of_upgrade, lose_commits),
        Cancel { of_upgrade } => ending::cancel(facts, of_upgrade),
        Finish { of_upgrade, lose_commits } => finish::plan(facts, of_upgrade, lose_commits),
        Progress => Ok(Plan::default()),
    }?;
    Ok(if request.is_check() {
        Plan { steps: Vec::new(), goal: Goal::StepsDone, ..plan }
    } else {
        plan
    })
}
