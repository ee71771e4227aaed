//! What a cluster gives a machine besides its commands: the time, index, term and random number of
//! each entry, and the callers. Every tool that runs a machine without a node takes them from here.

use pgraft_host::limits::SESSION_IDLE_MS_MAX;
use pgraft_host::{EntryContext, Fault, Rejection, Request, Specification, State};
use pgraft_replica::Index;

/// Unix time at which every test begins, in milliseconds.
pub const START_MS: u64 = 1_800_000_000_000;
/// A timer after this time, fifty years later, stands for "never".
const END_MS: u64 = START_MS + 50 * 365 * 86_400_000;
/// The context of `init`.
pub const GENESIS: EntryContext =
    EntryContext { index: Index::ZERO, term: 0, time_ms: START_MS, entropy: 0 };

/// The sender of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// Its name.
    pub principal: String,
    /// Its session.
    pub session: u64,
    /// Number of the command in the session.
    pub seq: u64,
}

impl Caller {
    /// A command of this caller.
    pub fn request<'a>(&'a self, payload: &'a [u8]) -> Request<'a> {
        Request { principal: &self.principal, session: self.session, seq: self.seq, payload }
    }
}

/// Makes the contexts of the entries of one log, and their callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Inputs {
    last: EntryContext,
    /// The entry that has opened the present sessions.
    opened: EntryContext,
    seed: u64,
}

impl Inputs {
    /// A log whose first entry has opened the sessions.
    pub fn new(seed: u64) -> Inputs {
        let mut inputs = Inputs { last: GENESIS, opened: GENESIS, seed };
        inputs.begin_term();
        inputs
    }

    /// The last entry.
    pub fn last(&self) -> EntryContext {
        self.last
    }

    /// Adds an entry. The time never goes back.
    pub fn append(&mut self, time_ms: u64) -> EntryContext {
        self.last = following(&self.last, time_ms, self.seed);
        self.last
    }

    /// Adds an entry that opens a session for each client.
    pub fn open_sessions(&mut self, time_ms: u64) {
        self.opened = self.append(time_ms);
    }

    /// Adds the first entry of a new leader. It opens new sessions.
    pub fn begin_term(&mut self) {
        self.last.term += 1;
        self.open_sessions(self.last.time_ms);
    }

    /// Whether the sessions may expire soon after this time.
    pub fn needs_sessions(&self, time_ms: u64) -> bool {
        time_ms > self.opened.time_ms + SESSION_IDLE_MS_MAX / 2
    }

    /// The caller of a client's command. `seq` must grow with each of its commands.
    pub fn caller(&self, client: usize, seq: u64) -> Caller {
        Caller {
            principal: principal(client as u64),
            session: session(self.opened.index, client),
            seq,
        }
    }
}

/// The name of a client; the first one has the number 0. The configuration of a user's test can
/// give rights to the name `tester`.
pub fn principal(client: u64) -> String {
    if client == 0 { "tester".to_owned() } else { format!("client{client}") }
}

pub(crate) fn following(last: &EntryContext, time_ms: u64, seed: u64) -> EntryContext {
    let index = last.index.next();
    let entropy = seed ^ index.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    EntryContext { index, term: last.term, time_ms: time_ms.max(last.time_ms), entropy }
}

/// The id of the session that an entry opens for a client.
pub fn session(opened: Index, client: usize) -> u64 {
    opened.0 << 16 | client as u64
}

/// The time of the machine's timer, if a test can reach it.
pub fn timer_ms(state: &State) -> Option<u64> {
    state.wake_ms().filter(|it| *it < END_MS)
}

/// Whether the machine's timer is due at this time.
pub fn is_due(state: &State, time_ms: u64) -> bool {
    state.wake_ms().is_some_and(|it| it <= time_ms)
}

/// A machine after an entry.
#[derive(Clone, Debug)]
pub struct View {
    /// Its state.
    pub state: State,
    /// The entry.
    pub entry: EntryContext,
}

/// What the machine's `check` does with a command.
#[derive(Clone, Debug)]
pub struct Admission {
    /// The refusal on a node that has the current data and time.
    pub refusal: Option<Rejection>,
    /// Whether the command can reach the log, if only through a node that lags behind.
    pub is_logged: bool,
}

/// Calls `check` as the nodes do, where a command has no session yet. `earlier` is what nodes see
/// that lag behind.
///
/// # Errors
/// When the engine fails.
pub fn admit(
    function: &Specification,
    current: &View,
    earlier: &[View],
    request: Request<'_>,
) -> Result<Admission, Fault> {
    let request = Request { session: 0, seq: 0, ..request };
    let check = |view: &View| function.check(&view.state, &view.entry, request);
    let is_checked = !pgraft_host::is_built_in(function.name());
    let refusal = if is_checked { check(current)?.err() } else { None };
    let mut is_logged = refusal.is_none();
    for view in earlier {
        is_logged = is_logged || check(view)?.is_ok();
    }
    Ok(Admission { refusal, is_logged })
}
