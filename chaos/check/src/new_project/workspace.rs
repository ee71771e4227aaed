//! The place of a project in a user's cargo workspace.

use std::fs;
use std::path::{Component, Path};

use toml::{Table, Value};

/// The end of the manifest of a project that belongs to no workspace.
const ALONE: &str =
    "# An empty workspace keeps cargo from adding this project to a workspace in a parent folder.";

/// The workspace above a project.
pub(super) enum Workspace {
    None,
    /// Its `members` do not include the project.
    Foreign,
    /// The project is a member. The path leads from it to the copy of the SDK, which all members
    /// share, because cargo allows only one package of a name.
    Member {
        sdk: String,
    },
}

impl Workspace {
    /// The folder `project` need not exist.
    pub(super) fn around(project: &Path) -> Workspace {
        let project = std::path::absolute(project).unwrap_or_default();
        let real =
            |above: &Path| Some(above.canonicalize().ok()?.join(project.strip_prefix(above).ok()?));
        let Some(project) = project.ancestors().find_map(real) else { return Workspace::None };
        for (levels, root) in project.ancestors().enumerate().skip(1) {
            let manifest = manifest(root).unwrap_or_default();
            let Some(workspace) = manifest.get("workspace") else { continue };
            let own = project.strip_prefix(root).expect("it is above");
            let list = |name| {
                let all = workspace.get(name).and_then(Value::as_array).into_iter().flatten();
                all.filter_map(Value::as_str).map(|text| parts(Path::new(text)))
            };
            let own = parts(own);
            let is_member = list("members").any(|pattern| matches_path(&pattern, &own))
                && !list("exclude").any(|excluded| own.starts_with(&excluded));
            let sdk = "../".repeat(levels) + "pgraft-sdk";
            return if is_member { Workspace::Member { sdk } } else { Workspace::Foreign };
        }
        Workspace::None
    }
}

pub(super) fn manifest(folder: &Path) -> Option<Table> {
    fs::read_to_string(folder.join("Cargo.toml")).ok()?.parse().ok()
}

/// Removes the workspace of its own from the manifest of a project.
pub(super) fn without_own(manifest: &str) -> String {
    let lines = manifest.split_inclusive('\n');
    lines.filter(|line| ![ALONE, "[workspace]"].contains(&line.trim())).collect()
}

fn parts(path: &Path) -> Vec<&[u8]> {
    let parts = path.components().filter(|part| *part != Component::CurDir);
    parts.map(|part| part.as_os_str().as_encoded_bytes()).collect()
}

fn matches_path(pattern: &[&[u8]], path: &[&[u8]]) -> bool {
    match (pattern, path) {
        ([b"**", rest @ ..], _) => (0..=path.len()).any(|at| matches_path(rest, &path[at..])),
        ([first, rest @ ..], [name, more @ ..]) => matches(first, name) && matches_path(rest, more),
        _ => pattern.is_empty() && path.is_empty(),
    }
}

fn matches(pattern: &[u8], name: &[u8]) -> bool {
    match (pattern, name) {
        ([b'*', rest @ ..], _) => (0..=name.len()).any(|at| matches(rest, &name[at..])),
        ([first, rest @ ..], [own, more @ ..]) => {
            [*own, b'?'].contains(first) && matches(rest, more)
        }
        _ => pattern.is_empty() && name.is_empty(),
    }
}
