//! Why something could not be done.

use std::fmt;
use std::io;
use std::path::Path;

/// A failure. Its text names the remedy, if there is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// Another attempt can succeed.
    Passing(String),
    /// Only an operator can help, so `pgraft run` ends.
    Final(String),
}

pub(crate) type Result<T> = std::result::Result<T, Trouble>;

pub(crate) fn passing<T>(why: impl Into<String>) -> Result<T> {
    Err(Trouble::Passing(why.into()))
}

pub(crate) fn refuse<T>(why: impl Into<String>) -> Result<T> {
    Err(Trouble::Final(why.into()))
}

/// For work that another attempt or another way can complete.
pub(crate) fn never_final<T>(result: Result<T>) -> Result<T> {
    result.map_err(|why| Trouble::Passing(why.to_string()))
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Trouble {
        Trouble::Passing(pgraft_tls::explain(&error).unwrap_or_else(|| error.to_string()))
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Trouble::Passing(why) | Trouble::Final(why)) = self;
        f.write_str(why)
    }
}

/// Adds the path to an error of the file system.
pub(crate) trait At<T> {
    fn at(self, path: &Path) -> Result<T>;
}

impl<T> At<T> for io::Result<T> {
    fn at(self, path: &Path) -> Result<T> {
        self.or_else(|error| passing(format!("{}: {error}", path.display())))
    }
}

/// Logs a failure that repeats only once.
#[derive(Default)]
pub(crate) struct Repeated(Option<Trouble>);

impl Repeated {
    pub(crate) fn warn(&mut self, doing: &str, result: Result<()>) {
        let trouble = result.err();
        if let Some(trouble) = trouble.as_ref().filter(|trouble| Some(*trouble) != self.0.as_ref())
        {
            tracing::warn!("{doing}: {trouble}");
        }
        self.0 = trouble;
    }
}
