//! The error type of `pgraft run`, which tells retryable failures from fatal ones, and its helpers.

use std::fmt;
use std::io;
use std::path::Path;

/// A failure. Its text names the remedy, if there is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Error {
    /// Another attempt can succeed.
    Retryable(String),
    /// Only an operator can help, so `pgraft run` ends.
    Fatal(String),
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

pub(crate) fn retryable<T>(why: impl Into<String>) -> Result<T> {
    Err(Error::Retryable(why.into()))
}

pub(crate) fn fatal<T>(why: impl Into<String>) -> Result<T> {
    Err(Error::Fatal(why.into()))
}

/// Makes a fatal error retryable, for work that another attempt or another method can complete.
pub(crate) fn never_fatal<T>(result: Result<T>) -> Result<T> {
    result.map_err(|why| Error::Retryable(why.to_string()))
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        Error::Retryable(pgraft_tls::explain(&error).unwrap_or_else(|| error.to_string()))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Error::Retryable(why) | Error::Fatal(why)) = self;
        f.write_str(why)
    }
}

/// Adds the path to an error of the file system.
pub(crate) trait AtPath<T> {
    fn at(self, path: &Path) -> Result<T>;
}

impl<T> AtPath<T> for io::Result<T> {
    fn at(self, path: &Path) -> Result<T> {
        self.or_else(|error| retryable(format!("{}: {error}", path.display())))
    }
}

/// Remembers the last error of repeated work, so that a series of equal errors is logged once.
#[derive(Default)]
pub(crate) struct RepeatedWarning(Option<Error>);

impl RepeatedWarning {
    pub(crate) fn warn(&mut self, doing: &str, result: Result<()>) {
        let error = result.err();
        if error != self.0
            && let Some(error) = &error
        {
            tracing::warn!("{doing}: {error}");
        }
        self.0 = error;
    }
}
