//! Checks the types of a project with tsc, and joins its files and packages with esbuild.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::{Error, read, tools};

/// All code of a project as one module.
#[derive(Default)]
pub(super) struct Bundle {
    pub(super) code: Vec<u8>,
    /// The paths of the sources, for messages.
    pub(super) files: Vec<String>,
    /// The origin of each line, in the form that js/host.d.ts describes.
    pub(super) places: String,
}

/// Returns `None` for a project in JavaScript that does not have esbuild.
pub(super) fn bundle(
    project: &Path,
    out: &Path,
    is_typescript: bool,
) -> Result<Option<Bundle>, Error> {
    let mut esbuild = match npm_program(project, "esbuild") {
        Err(_) if !is_typescript => return Ok(None),
        found => found?,
    };
    if is_typescript && project.join("tsconfig.json").exists() {
        let mut tsc = npm_program(project, "tsc")?;
        tsc.arg("--noEmit");
        tools::run("tsc", tsc)?;
    }
    let file = out.join("bundle.js");
    esbuild
        .arg(if is_typescript { "./machine.ts" } else { "./machine.js" })
        .args(["--bundle", "--format=esm", "--target=es2024", "--keep-names", "--external:pgraft"])
        .args(["--sourcemap=external", "--sources-content=false", "--log-level=error"])
        .arg("--define:process.env.NODE_ENV=\"production\"")
        .arg(format!("--outfile={}", file.display()))
        // As without esbuild, "rules.js" means "./rules.js".
        .env("NODE_PATH", project);
    tools::run("esbuild", esbuild)?;
    let map: Value = serde_json::from_slice(&read(&out.join("bundle.js.map"))?)
        .map_err(|why| Error::NoMachine { why: format!("the source map of esbuild: {why}") })?;
    let sources = map["sources"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let name = |source| name_of(project, &out.join(source));
    let files = sources.map(|source| name(source).unwrap_or_else(|| source.to_owned())).collect();
    let places = places(map["mappings"].as_str().unwrap_or_default());
    Ok(Some(Bundle { code: read(&file)?, files, places }))
}

/// Finds a program that npm has installed for the project, or for a workspace around it.
fn npm_program(project: &Path, tool: &'static str) -> Result<Command, Error> {
    let mut paths = project.ancestors().map(|folder| folder.join("node_modules/.bin").join(tool));
    let path = paths.find(|path| path.exists()).filter(|_| project.join("package.json").exists());
    let mut command = Command::new(path.ok_or_else(|| Error::NoTool {
        tool,
        why: "package.json must list esbuild and typescript".to_owned(),
        get: format!("cd {project:?} && npm install"),
    })?);
    command.current_dir(project);
    Ok(command)
}

/// Decodes the `mappings` of a source map, without the columns of the sources.
fn places(mappings: &str) -> String {
    let (mut text, mut file, mut source_line) = (String::new(), 0, 1);
    for (segments, line) in mappings.split(';').zip(1..) {
        let (mut column, mut last) = (1, None);
        let _infallible = write!(text, ";{line}");
        for steps in segments.split(',').map(numbers) {
            column += steps.first().unwrap_or(&0);
            let [_, file_step, line_step, ..] = steps[..] else { continue };
            (file, source_line) = (file + file_step, source_line + line_step);
            if last.replace((file, source_line)) != last {
                let _infallible = write!(text, " {column},{file},{source_line}");
            }
        }
    }
    text + ";"
}

/// Decodes Base64 digits with five bits each. The lowest bit of a number is its sign.
fn numbers(segment: &str) -> Vec<i64> {
    const DIGITS: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits: Vec<i64> = segment.chars().filter_map(|it| Some(DIGITS.find(it)? as i64)).collect();
    let number = |digits: &[i64]| {
        let bits = digits.iter().rfold(0, |bits, digit| bits << 5 | digit & 31);
        if bits & 1 == 0 { bits >> 1 } else { -(bits >> 1) }
    };
    digits.split_inclusive(|digit| *digit < 32).map(number).collect()
}

/// The shortest path from the project to an existing file, without symbolic links.
pub(super) fn name_of(project: &Path, file: &Path) -> Option<String> {
    let file = file.canonicalize().ok()?;
    project.ancestors().enumerate().find_map(|(levels, folder)| {
        Some("../".repeat(levels) + file.strip_prefix(folder).ok()?.to_str()?)
    })
}
