//! Makes a module for a built-in machine show that it answers as the node needs.

use crate::fault::Fault;
use crate::guest::interface::{Caller, GuestCommand};
use crate::guest::module::Module;
use crate::guest::{self, CallError};
use crate::limits::QUERY_FUEL;
use crate::query::rehearsal::stage::Stage;
use crate::rejection::{HostCode, Rejection};

/// A request that a node sends to a built-in machine.
#[derive(Clone, Debug)]
pub struct Probe {
    /// What it does, for example "list the members".
    pub purpose: &'static str,
    /// False for a query.
    pub is_command: bool,
    /// The request.
    pub payload: Vec<u8>,
}

/// The requests for a machine; none for that of a user.
#[derive(Clone, Debug, Default)]
pub struct Probes {
    /// The first one must succeed. The others may be rejected by the machine itself.
    pub requests: Vec<Probe>,
    /// Whether the running module is the measure. It is not on the way back from a faulty one.
    pub must_agree: bool,
}

/// The reply, then the payloads of the events and the effects.
pub(super) type Answer = Result<Vec<Vec<u8>>, Rejection>;

impl Probes {
    pub(super) fn send(&self, stage: &mut Stage, module: &Module) -> Result<Vec<Answer>, Fault> {
        self.requests.iter().map(|probe| probe.send(stage, module)).collect()
    }

    /// Compares the answers of a module with those that the running one has given.
    pub(super) fn check(
        &self,
        stage: &mut Stage,
        module: &Module,
        before: &[Answer],
    ) -> Result<(), CallError> {
        let answers = self.send(stage, module)?;
        for (place, (new, old)) in answers.iter().zip(before).enumerate() {
            let what = match (new, old) {
                (Err(why), _) if place == 0 => &why.message,
                (Err(why), Ok(_)) if self.must_agree || why.host_code().is_some() => &why.message,
                (Ok(new), Ok(old)) if self.must_agree && new != old => {
                    "it answers differently than the running module"
                }
                _ => continue,
            };
            let (machine, name) = (&stage.rights.name, &module.manifest.name);
            let text = format!(
                "the nodes need the built-in machine {machine:?} to {}, and after this change its \
                 module {name:?} could not: {what}. Check the file, the name and the limits",
                self.requests[place].purpose
            );
            return Err(Rejection::with_message(HostCode::BadModule, text).into());
        }
        Ok(())
    }
}

impl Probe {
    fn send(&self, stage: &mut Stage, module: &Module) -> Result<Answer, Fault> {
        let (fuel, payload) = (stage.rights.limits.command_fuel, &self.payload[..]);
        let caller = Caller { principal: "sys:node", session: 0, seq: 0 };
        let (call, returned) = stage.call(|call, at| {
            if self.is_command {
                return guest::apply(module, call, fuel, at, &[GuestCommand { caller, payload }]);
            }
            let (call, answer) = guest::query(module, call, QUERY_FUEL, at, payload);
            (call, answer.map(|answer| vec![answer]))
        })?;
        let events = call.changes.events.into_iter().flat_map(<[_; 2]>::from);
        let effects = call.changes.effects.into_iter().map(|effect| effect.payload);
        Ok(returned.and_then(|outcomes| match <[_; 1]>::try_from(outcomes) {
            Ok([Ok(reply)]) => Ok([reply].into_iter().chain(events).chain(effects).collect()),
            Ok([Err(why)]) => Err(guest::verdict::rejection(why).unwrap_or_else(Rejection::host)),
            Err(_) => Err(Rejection::host(HostCode::BadInterface)),
        }))
    }
}
