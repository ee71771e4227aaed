//! The outcome of a command: a reply or a rejection.

/// The outcome of a command. It is part of the replicated state and equal on every replica.
pub type Outcome = Result<Vec<u8>, Rejection>;

/// A refusal by the state machine or by the host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Rejection {
    /// 1 to 99: a [`HostCode`]. 100 and above: defined by the machine.
    pub code: u32,
    /// Message for people.
    pub message: String,
}

impl Rejection {
    /// A rejection by the host, with the standard message of `code`.
    pub fn host(code: HostCode) -> Rejection {
        Rejection { code: code as u32, message: code.text().to_owned() }
    }

    /// A rejection by the host, with its own message. The message is replicated, so it must not
    /// contain anything that differs between nodes.
    pub fn with_message(code: HostCode, message: impl Into<String>) -> Rejection {
        Rejection { code: code as u32, message: message.into() }
    }

    /// The host's code; `None` if the machine defined the code.
    pub fn host_code(&self) -> Option<HostCode> {
        HostCode::ALL.iter().copied().find(|code| *code as u32 == self.code)
    }
}

/// Why the host rejected a command or ended a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum HostCode {
    /// The module trapped: it panicked, divided by zero, read outside its memory, or the like.
    Trap = 1,
    /// The module used up its fuel.
    OutOfFuel = 2,
    /// The module asked for more memory or table elements than it may have.
    OutOfMemory = 3,
    /// The module's recursion was too deep. The depth is counted in the same way on every replica
    /// (`depth.rs` of pgraft-engine).
    StackOverflow = 4,
    /// A query tried to change the state.
    ReadOnly = 5,
    /// A key, value, reply, event or effect is too large, or there are too many.
    Quota = 6,
    /// The module broke a rule of the interface.
    BadInterface = 7,
    /// A migration of the machine is running.
    Migrating = 8,
    /// There is no machine with this name.
    UnknownMachine = 10,
    /// The session is unknown, or the client has already acknowledged the reply to this command.
    SessionExpired = 11,
    /// The bytes in the log cannot be decoded as a command.
    MalformedCommand = 12,
    /// The configuration change is not possible in the current configuration.
    ConfRefused = 13,
    /// Bytes of the module are missing.
    ModuleMissing = 14,
    /// The module cannot be run, or its manifest is invalid.
    BadModule = 15,
    /// The machine or module is not in the state that the change expects.
    Conflict = 16,
    /// The machine used up its share of the time of the apply thread.
    Throttled = 17,
    /// This is a repeated command. It took effect the first time, but its reply was too large to be
    /// kept.
    ReplyNotKept = 18,
}

impl HostCode {
    const ALL: [HostCode; 17] = [
        HostCode::Trap,
        HostCode::OutOfFuel,
        HostCode::OutOfMemory,
        HostCode::StackOverflow,
        HostCode::ReadOnly,
        HostCode::Quota,
        HostCode::BadInterface,
        HostCode::Migrating,
        HostCode::UnknownMachine,
        HostCode::SessionExpired,
        HostCode::MalformedCommand,
        HostCode::ConfRefused,
        HostCode::ModuleMissing,
        HostCode::BadModule,
        HostCode::Conflict,
        HostCode::Throttled,
        HostCode::ReplyNotKept,
    ];

    fn text(self) -> &'static str {
        match self {
            HostCode::Trap => "the module trapped",
            HostCode::OutOfFuel => "the module ran out of fuel",
            HostCode::OutOfMemory => "the module asked for more memory than it may have",
            HostCode::StackOverflow => "the module's recursion is too deep",
            HostCode::ReadOnly => "a query may not change anything",
            HostCode::Quota => {
                "a key, value, reply, event or effect is too large, or there are too many"
            }
            HostCode::BadInterface => "the module broke a rule of its interface",
            HostCode::Migrating => "the machine is being migrated",
            HostCode::UnknownMachine => "there is no machine with that name",
            HostCode::SessionExpired => {
                "the session expired, or the reply was already acknowledged"
            }
            HostCode::MalformedCommand => "the command is malformed",
            HostCode::ConfRefused => {
                "the configuration change is not possible in the current configuration"
            }
            HostCode::ModuleMissing => "bytes of the module are missing; send the module again",
            HostCode::BadModule => "the module cannot be run",
            HostCode::Conflict => {
                "the machine or module is not in the state that the change expects"
            }
            HostCode::Throttled => {
                "the machine used up its fuel per second (share_fuel); try again later or raise it"
            }
            HostCode::ReplyNotKept => "the command took effect, but its reply was not kept",
        }
    }
}
