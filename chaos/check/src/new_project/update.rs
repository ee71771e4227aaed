//! `pgraft-check update-sdk`: gives a project in Rust or TypeScript the SDK of this version.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use pgraft_build::{Language, TYPESCRIPT_DECLARATIONS};

use super::workspace::{self, Workspace};
use super::{Files, sdk, write_files};

/// Arguments of `update-sdk`.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Project folder.
    #[arg(default_value = ".")]
    pub project: PathBuf,
}

/// Replaces the copy of the SDK. A project that a workspace lists gets the copy of that workspace.
///
/// # Errors
/// When the folder is no such project, or a file cannot be written. The error is a message for the
/// user.
pub fn run(Arguments { project }: &Arguments, out: &mut dyn Write) -> Result<bool, String> {
    let mut print =
        |line: &str| writeln!(out, "{line}").map_err(|it| format!("standard output: {it}"));
    let language = Language::of(project).map_err(|why| why.to_string())?;
    if language == Language::TypeScript {
        replace(project, vec![("pgraft.d.ts".to_owned(), TYPESCRIPT_DECLARATIONS.to_owned())])?;
        return print("pgraft.d.ts has the types of this version").map(|()| true);
    }
    if language != Language::Rust {
        return print("nothing to do: each build uses the library of this version").map(|()| true);
    }
    let file = project.join("Cargo.toml");
    let mut text = fs::read_to_string(&file).map_err(|why| format!("{}: {why}", file.display()))?;
    let old = sdk_path(project).ok_or_else(|| {
        format!("{} has no dependency pgraft-sdk with a path; add one", file.display())
    })?;
    let is_own = text.contains(&old);
    let new = match Workspace::around(project) {
        Workspace::Member { sdk }
            if is_own && (old == sdk::FOLDER || !is_copy(&project.join(&old))) =>
        {
            text = workspace::without_own(&text);
            sdk
        }
        _ if is_own && !is_copy(&project.join(&old)) => sdk::FOLDER.to_owned(),
        _ => old.clone(),
    };
    let folder = project.join(&new);
    if folder.exists() && !is_copy(&folder) {
        return Err(format!("{} is not a copy of the SDK; move it away", folder.display()));
    }
    let mut files = sdk::files(&new);
    for quote in ['"', '\''] {
        text = text.replace(&format!("{quote}{old}{quote}"), &format!("\"{new}\""));
    }
    files.push(("Cargo.toml".to_owned(), text));
    let has_changed = replace(project, files)?;
    print(&format!("{} is the SDK of this version", folder.display()))?;
    if has_changed {
        print("the replaced files are in target/before-update")?;
        print("next: list the tables in export!(Machine, tables = [...])")?;
    }
    Ok(true)
}

/// Writes the files that differ, and returns whether there were any.
fn replace(project: &Path, mut files: Files) -> Result<bool, String> {
    files.retain(|(path, text)| {
        fs::read(project.join(path)).ok().as_deref() != Some(text.as_bytes())
    });
    // The user may have edited them.
    let before = files.iter().filter_map(|(path, _)| {
        let kept = format!("target/before-update/{}", path.replace("../", ""));
        Some((kept, fs::read_to_string(project.join(path)).ok()?))
    });
    write_files(project, &before.collect())?;
    write_files(project, &files)?;
    Ok(!files.is_empty())
}

/// The path from the project to its SDK, which a workspace above may name.
fn sdk_path(project: &Path) -> Option<String> {
    let project = project.canonicalize().ok()?;
    project.ancestors().enumerate().find_map(|(levels, folder)| {
        let manifest = workspace::manifest(folder)?;
        let own = if levels == 0 { &manifest } else { manifest.get("workspace")?.as_table()? };
        let path = own.get("dependencies")?.get("pgraft-sdk")?.get("path")?.as_str()?;
        Some(Path::new(&"../".repeat(levels)).join(path).display().to_string())
    })
}

fn is_copy(folder: &Path) -> bool {
    fs::read_to_string(folder.join("Cargo.toml"))
        .is_ok_and(|it| it.contains("copy of pgraft's SDK"))
}
