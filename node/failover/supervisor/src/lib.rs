//! Decides what one PostgreSQL server does, so that the primary can fail without the loss of an
//! acknowledged commit. It does no I/O: a *driver* gives each event to the [`keeper`], and carries
//! out its orders. The real driver is the crate `pgraft-run`, and the simulation has another one.
//! For each run of PostgreSQL, the keeper has a [`Supervisor`], which the models check.
//!
//! # The protocol
//!
//! All replication passes through the *gate* of a server. The primary acknowledges a commit when a
//! [rule](pgraft_failover::QuorumRule) holds: it and `standbys` other voters have flushed it.
//!
//! The primary sends *pulses*. A standby that hears none for `failover_after_ms` *leaves*: it
//! closes its gate, then reads the end of its WAL, and states this position to the state machine
//! `failover`. When `voters - standbys` voters have left, one of them has each acknowledged commit,
//! and too few remain to confirm another one. The machine then appoints the furthest, which begins
//! a new *epoch*. No clock is needed for this to be safe.
//!
//! Seven more rules each prevent a way to lose commits:
//!
//! - A statement could take effect after its sender has changed its mind. So it needs the sender's
//!   current *ticket*, and uses it up. A gate opens only when the machine shows no `leave`, and a
//!   later ticket than any statement on its way can have.
//! - A server that may have lost commits is [blank](Contents::Blank). It does not count until it
//!   has caught up with a primary.
//! - A damaged record looks like the end of the WAL. So a server remembers how far it has flushed,
//!   and one whose WAL is shorter is not appointed; see [`WalDamage`].
//! - A primary could be restored from an older copy. So every start is a start as a standby, and
//!   only the *run* whose `leave` was chosen may promote.
//! - Two primaries could choose the same timeline. So the machine gives out the timelines.
//! - The founder could lose its disk. So it founds only if a linearizable read shows no cluster.
//! - A removed voter could be the only standby with a commit. So the primary obeys the old and the
//!   new rule until the machine shows the new one. It states the new one when all acknowledged
//!   commits satisfy it.
//!
//! Only reads depend on clocks. A standby that has answered a pulse does not leave for
//! `failover_after_ms`. So the primary has a *lease*: it may answer reads for four fifths of this
//! time after it has sent a pulse that enough voters answered.
//!
//! A record of an earlier timeline can be lost although most voters have it (figure 8 in the paper
//! about Raft). So a standby that lacks such records shows nothing until it has caught up, or until
//! the primary reports a confirmed record of its own timeline.
//!
//! The supervisor ignores the replies to its commands and looks only at the state of the machine.
//! So a lost or repeated command, or one of an earlier run, needs no code of its own.
//!
//! A rewound server still counts with the WAL that the rewind keeps. If it were blank, a restart of
//! the primary during the rewind of both standbys would stop a cluster of three for ever.

#![warn(missing_docs)]

pub mod archive;
pub mod delay;
pub mod directory;
mod health;
pub mod history;
mod interface;
pub mod keeper;
mod lag;
pub mod leadership;
pub mod losses;
pub mod operator;
mod phase;
pub mod pool;
mod primary;
pub mod reads;
pub mod redial;
pub mod release;
pub mod restart;
pub mod restore;
pub mod retention;
pub mod rollout;
pub mod slots;
mod supervisor;
mod switchover;
pub mod take_over;
pub mod votes;
mod wal;

pub use health::{ExpectedWork, Health, HealthProblems, PROBE_MS, Probe, STEP_MS_MAX};
pub use interface::{
    Contents, Effects, Gate, Input, Pulse, PulseReply, RunStart, SupervisorConfig, Task, WalDamage,
};
pub use phase::Phase;
pub use supervisor::{RESEND_MS, Supervisor};
pub use switchover::HandedOver;
pub use wal::WalHistory;
