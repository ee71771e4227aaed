//! SQL errors: SQLSTATE, message, detail and hint.
//!
//! The texts follow PostgreSQL's error style guide: the message is in lower case without a full
//! stop; detail and hint are full sentences. A program can decide by the SQLSTATE whether it can
//! repeat the request; docs/SQL.md lists the codes.
//!
//! The code that chooses an SQLSTATE lists all kinds of failure, so that a new kind is a compile
//! error until it has one.

use pgrx::pg_sys::panic::ErrorReport;
use pgrx::prelude::*;

use pgraft_core::rpc::{Failure, FailureKind};
use pgraft_host::{HostCode, Rejection};

use crate::encoding;
use crate::role::is_admin;

/// An error that was not yet raised.
pub(crate) struct SqlError {
    code: PgSqlErrorCode,
    message: String,
    detail: Option<String>,
    hint: Option<String>,
}

impl SqlError {
    pub(crate) fn new(code: PgSqlErrorCode, message: impl Into<String>) -> SqlError {
        SqlError { code, message: message.into(), detail: None, hint: None }
    }

    pub(crate) fn detail(self, detail: impl Into<String>) -> SqlError {
        SqlError { detail: Some(detail.into()), ..self }
    }

    pub(crate) fn hint(self, hint: impl Into<String>) -> SqlError {
        SqlError { hint: Some(hint.into()), ..self }
    }

    /// Ends the statement with this error.
    pub(crate) fn raise(self) -> ! {
        self.log(PgLogLevel::ERROR);
        unreachable!("an error does not return")
    }

    /// Reports the error with the given level. ERROR and FATAL do not return.
    pub(crate) fn log(self, level: PgLogLevel) {
        // SAFETY: pgrx passes these bytes to PostgreSQL, and does not read them as characters.
        let converted = |text: String| unsafe {
            String::from_utf8_unchecked(
                encoding::to_server(&text.replace('\0', "\\0")).into_owned(),
            )
        };
        let mut report = ErrorReport::new(self.code, converted(self.message), "pgraft");
        if let Some(detail) = self.detail {
            report = report.set_detail(converted(detail));
        }
        if let Some(hint) = self.hint {
            report = report.set_hint(converted(hint));
        }
        report.report(level);
    }

    pub(crate) fn not_preloaded() -> SqlError {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "pgraft must be loaded via shared_preload_libraries",
        )
        .hint("Add pgraft to shared_preload_libraries in postgresql.conf and restart the server.")
    }

    pub(crate) fn null_argument(name: &str) -> SqlError {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_NULL_VALUE_NOT_ALLOWED,
            format!("argument \"{name}\" must not be null"),
        )
    }

    pub(crate) fn invalid(message: impl Into<String>) -> SqlError {
        SqlError::new(PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE, message)
    }

    pub(crate) fn too_long(what: &str, actual_bytes: usize, bytes_max: usize) -> SqlError {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            format!("{what} is {actual_bytes} bytes long, at most {bytes_max} are allowed"),
        )
    }

    pub(crate) fn not_utf8() -> SqlError {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_CHARACTER_NOT_IN_REPERTOIRE,
            "text is not valid UTF-8",
        )
        .hint("Keys and values of pgraft are UTF-8; encode binary data, for example as base64.")
    }

    /// The backend cannot connect to the worker. No request was sent.
    pub(crate) fn not_running(detail: impl Into<String>, hint: impl Into<String>) -> SqlError {
        SqlError::new(PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW, "pgraft worker is not running")
            .detail(detail)
            .hint(hint)
    }

    /// A write was sent, but there was no reply.
    pub(crate) fn unknown(message: impl Into<String>) -> SqlError {
        SqlError::new(PgSqlErrorCode::ERRCODE_T_R_STATEMENT_COMPLETION_UNKNOWN, message)
            .detail("The write may have taken effect, may still do so, or may be lost.")
            .hint("Read the current state before you repeat it.")
    }

    /// The node's reply does not follow the protocol.
    pub(crate) fn protocol(message: impl std::fmt::Display) -> SqlError {
        SqlError::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            format!("unexpected answer from the pgraft worker: {message}"),
        )
        .hint("Restart the server if pgraft was upgraded while it was running.")
    }

    /// The node could not carry out a request.
    pub(crate) fn failure(failure: Failure) -> SqlError {
        let Failure { kind, message, hint } = failure;
        let code = match kind {
            FailureKind::Unknown => return SqlError::unknown(message),
            FailureKind::NotReady
            | FailureKind::NoLeader
            | FailureKind::NoQuorum
            | FailureKind::Stopping => PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            FailureKind::Busy => PgSqlErrorCode::ERRCODE_INSUFFICIENT_RESOURCES,
            FailureKind::TimedOut => PgSqlErrorCode::ERRCODE_QUERY_CANCELED,
            FailureKind::TooLarge => PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            FailureKind::BadRequest => PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            FailureKind::Internal => PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
        };
        let error = SqlError::new(code, message);
        match (hint.is_empty(), kind) {
            (false, _) => error.hint(hint),
            (true, FailureKind::NoLeader | FailureKind::NoQuorum) => {
                error.hint("Nothing was changed. Check that a majority of the nodes is running.")
            }
            (true, FailureKind::NotReady | FailureKind::Stopping | FailureKind::Busy) => {
                error.hint("Nothing was changed. Try again.")
            }
            (true, _) => error,
        }
    }

    /// A machine rejected the request. All nodes reject it in the same way, and nothing was
    /// changed.
    pub(crate) fn rejection(rejection: &Rejection) -> SqlError {
        let code = match rejection.host_code() {
            Some(code) => host_code(code),
            None if rejection.code < MACHINE_FIRST => {
                PgSqlErrorCode::ERRCODE_EXTERNAL_ROUTINE_EXCEPTION
            }
            None => PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
        };
        // A panic message may contain rows. Only roles that may install modules can see it.
        let message = match rejection.host_code() {
            Some(HostCode::Trap) if !is_admin() => Rejection::host(HostCode::Trap).message,
            _ => rejection.message.clone(),
        };
        // The key-value store uses the texts of etcd.
        let message = message.trim_start_matches("etcdserver: ").trim_start_matches("mvcc: ");
        SqlError::new(code, message)
    }

    /// Like [`SqlError::rejection`], with the name of the machine and the rejection code for
    /// programs that know the machine.
    pub(crate) fn machine_rejection(machine: &str, rejection: &Rejection) -> SqlError {
        let (code, detail) = (rejection.code, SqlError::rejection(rejection));
        let text = format!("State machine \"{machine}\" rejected the request with code {code}.");
        let detail = detail.detail(text);
        match rejection.host_code().map(host_hint) {
            Some(hint) if !hint.is_empty() => detail.hint(hint),
            _ => detail,
        }
    }

    /// Whether the error means that a write may have taken effect.
    pub(crate) fn is_unknown(&self) -> bool {
        self.code == PgSqlErrorCode::ERRCODE_T_R_STATEMENT_COMPLETION_UNKNOWN
    }

    /// Whether the node or the cluster could not be reached. Nothing was changed.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.code == PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW
    }

    /// Whether the node or the request took too long.
    pub(crate) fn is_timeout(&self) -> bool {
        self.code == PgSqlErrorCode::ERRCODE_QUERY_CANCELED
    }

    /// Whether the node lacks the operation.
    pub(crate) fn is_unsupported(&self) -> bool {
        self.code == PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED
    }

    /// The same error with another SQLSTATE.
    pub(crate) fn with_code(self, code: PgSqlErrorCode) -> SqlError {
        SqlError { code, ..self }
    }
}

/// Rejection codes from this value on are defined by the machines.
const MACHINE_FIRST: u32 = 100;

fn host_code(code: HostCode) -> PgSqlErrorCode {
    match code {
        HostCode::Quota => PgSqlErrorCode::ERRCODE_DISK_FULL,
        HostCode::Throttled => PgSqlErrorCode::ERRCODE_INSUFFICIENT_RESOURCES,
        HostCode::Migrating => PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        HostCode::UnknownMachine => PgSqlErrorCode::ERRCODE_UNDEFINED_OBJECT,
        HostCode::SessionExpired | HostCode::ReplyNotKept => {
            PgSqlErrorCode::ERRCODE_T_R_STATEMENT_COMPLETION_UNKNOWN
        }
        HostCode::BadModule => PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
        HostCode::Conflict | HostCode::ModuleMissing | HostCode::ConfRefused => {
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE
        }
        // These are errors of the module and not of the caller.
        HostCode::Trap
        | HostCode::OutOfFuel
        | HostCode::OutOfMemory
        | HostCode::StackOverflow
        | HostCode::ReadOnly
        | HostCode::BadInterface
        | HostCode::MalformedCommand => PgSqlErrorCode::ERRCODE_EXTERNAL_ROUTINE_EXCEPTION,
    }
}

/// Advice for a rejection by the host; may be empty.
fn host_hint(code: HostCode) -> &'static str {
    match code {
        HostCode::Trap | HostCode::StackOverflow | HostCode::BadInterface | HostCode::ReadOnly => {
            "Nothing was changed. The module has a bug; test it with \"pgraft machine check\"."
        }
        HostCode::OutOfFuel => {
            "Nothing was changed. Send a smaller request, or raise the limit command_fuel with \
             pgraft_machine_limits."
        }
        HostCode::OutOfMemory => {
            "Nothing was changed. Send a smaller request, or let the module keep less in memory. \
             The limit memory_bytes is at most 64 MiB."
        }
        HostCode::Quota => {
            "Nothing was changed. The view pgraft.machines shows the limits and the current usage; \
             pgraft_machine_limits changes the limits."
        }
        HostCode::Throttled => {
            "Nothing was changed. Try again in a second, or raise the limit share_fuel with \
             pgraft_machine_limits."
        }
        HostCode::Migrating => {
            "Nothing was changed. Try again when the state machine has converted its data."
        }
        HostCode::UnknownMachine => "The view pgraft.machines lists all state machines.",
        HostCode::SessionExpired | HostCode::ReplyNotKept => {
            "Read the current state before you repeat it."
        }
        HostCode::ModuleMissing => "Nothing was changed. Try again; the module is then sent again.",
        HostCode::BadModule => {
            "Nothing was changed. Run \"pgraft machine check\" to find the error in the module."
        }
        HostCode::Conflict => "Nothing was changed. See the view pgraft.machines.",
        HostCode::MalformedCommand | HostCode::ConfRefused => "",
    }
}
