//! Finds zig and the source code of QuickJS.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::Error;

/// Required version of zig. The language changes between versions.
pub const ZIG_VERSION: &str = "0.17.1";
/// Required version of QuickJS (quickjs-ng).
pub const QUICKJS_VERSION: &str = "0.16.2";
/// Environment variable with the path of the tools folder. The folder contains `zig/ziglang/zig`
/// and `quickjs-VERSION`.
pub const TOOLS_VARIABLE: &str = "PGRAFT_TOOLS";

/// Returns the folder in which `scripts/setup-tools` installs the tools. This is the value of
/// [`TOOLS_VARIABLE`], or /var/tmp/pgraft-tools if it exists, or ~/.cache/pgraft-tools. The folder
/// can be missing.
pub fn tools_folder() -> PathBuf {
    if let Some(folder) = env::var_os(TOOLS_VARIABLE) {
        return folder.into();
    }
    let home = env::var_os("HOME").map(PathBuf::from).unwrap_or_default();
    let root = Path::new("/var/tmp/pgraft-tools");
    if root.exists() { root.to_owned() } else { home.join(".cache/pgraft-tools") }
}

/// Finds zig in the tools folder, as a Python package, or in `PATH`.
///
/// # Errors
/// [`Error::NoTool`] if zig is missing or has another version.
pub(crate) fn zig() -> Result<Command, Error> {
    let own = tools_folder().join("zig/ziglang/zig");
    let python = || {
        let mut python = Command::new("python3");
        python.args(["-m", "ziglang"]);
        python
    };
    let candidates = [Command::new(own), python(), Command::new("zig")];
    let mut seen = None;
    for candidate in candidates {
        let mut version = Command::new(candidate.get_program());
        version.args(candidate.get_args()).arg("version");
        match first_line(version) {
            Some(version) if version == ZIG_VERSION => return Ok(candidate),
            Some(version) => seen = Some(version),
            None => {}
        }
    }
    Err(Error::NoTool {
        tool: "zig",
        why: match seen {
            Some(version) => format!("found version {version}, but {ZIG_VERSION} is required"),
            None => format!("it is neither in {:?} nor in PATH", tools_folder()),
        },
        get: format!(
            "python3 -m pip install --upgrade --target {:?} ziglang=={ZIG_VERSION}",
            tools_folder().join("zig")
        ),
    })
}

/// Finds the source code of QuickJS in the tools folder.
pub(crate) fn quickjs() -> Result<PathBuf, Error> {
    let folder = tools_folder().join(format!("quickjs-{QUICKJS_VERSION}"));
    let (why, get) = (format!("it is not in {folder:?}"), "scripts/setup-tools".to_owned());
    let missing = Error::NoTool { tool: "the source of QuickJS", why, get };
    folder.join("quickjs.c").is_file().then_some(folder).ok_or(missing)
}

/// Runs a tool. Its output becomes part of the error if it fails.
pub(crate) fn run(tool: &'static str, mut command: Command) -> Result<(), Error> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|source| Error::File { path: command.get_program().into(), source })?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    Err(Error::Tool { tool, status: output.status, output: text })
}

/// Returns the first line of a program's output, or `None` if the program is missing or fails.
fn first_line(mut command: Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    output.status.success().then(|| text.lines().next().unwrap_or_default().trim().to_owned())
}
